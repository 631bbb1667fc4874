// Package amends implements the participant protocol: call metadata (step.go), statuses and trailers (answers.go),
// the idempotency barrier (barrier.go, ownership.go, terms.go) and registration (announce.go).
//
// Copy and adapt this package. It depends on gRPC, pgx and the generated amends.v1 code.
package amends

import (
	"context"
	"fmt"
	"strconv"
	"time"
	"unicode/utf8"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// Call directions.
const (
	DirectionAction       = "action"
	DirectionCompensation = "compensation"
	DirectionLookup       = "lookup"
)

// Step kinds.
const (
	KindCompensatable = "compensatable"
	KindReadOnly      = "read_only"
	KindPivot         = "pivot"
	KindRetriable     = "retriable"
)

// directionConditional is a compensation that must not run if the action's stored response matches rejectedIf.
const directionConditional = "conditional-compensation"

// TargetSame on a compensation means that this participant also received the action.
const TargetSame = "same"

const abortReasonLimitBytes = 512

// Step is one attempt of one call of a step.
type Step struct {
	SagaID string
	Name   string
	// Key is the same for every attempt: its work is done once. Keys are unique within a ledger.
	Key    string
	Ledger string
	// KeyUUID is the key as a UUID, for providers that want one.
	KeyUUID   string
	Kind      string
	Direction string
	Attempt   int
	// ActionKey, on a compensation and a lookup, is the key that the action was called with.
	ActionKey     string
	ActionKeyUUID string
	// ActionTarget is set on a compensation: TargetSame, or "other".
	ActionTarget string
	// StepTime is when the action's first intent was written, by the ledger's clock.
	StepTime time.Time

	abortReason []byte
	terms
}

// AbortSaga asks for the saga to be rolled back although this action succeeds; then return normally.
func (step *Step) AbortSaga(reason string) {
	cut := []byte(reason)
	if len(cut) > abortReasonLimitBytes {
		cut = cut[:abortReasonLimitBytes]
		for !utf8.Valid(cut) {
			cut = cut[:len(cut)-1]
		}
	}
	step.abortReason = cut
}

// seals reports whether a rejection of this step's action is stored permanently. Other rejections are retried.
func (step *Step) seals() bool {
	return step.Kind == KindCompensatable || step.Kind == KindPivot
}

// stepOf parses a call's metadata. Invalid metadata returns Unimplemented: a configuration error, with no effect.
func stepOf(ctx context.Context, direction string) (*Step, error) {
	values, _ := metadata.FromIncomingContext(ctx)
	read := reader{values: values}
	step := &Step{
		SagaID:    read.text("amends-saga-id"),
		Name:      read.text("amends-step"),
		Key:       read.text("idempotency-key"),
		Ledger:    read.text("amends-ledger"),
		KeyUUID:   read.text("amends-key-uuid"),
		Kind:      read.text("amends-kind"),
		Direction: read.text("amends-direction"),
		Attempt:   read.number("amends-attempt"),
		StepTime:  read.instant("amends-step-time"),
	}
	step.terms = read.terms()
	if step.Direction == directionConditional && step.rejectedIf != nil {
		step.Direction = DirectionCompensation
	}
	if direction != DirectionAction {
		step.ActionKey = read.text("amends-action-key")
		step.ActionKeyUUID = read.text("amends-action-key-uuid")
	}
	if direction == DirectionCompensation {
		step.ActionTarget = read.text("amends-action-target")
		if step.ifUnrecorded != "" { // the target may then be "other", for a barrier that ignores this header
			step.ActionTarget = TargetSame
		}
	}
	if read.problem == nil && step.Direction != direction {
		read.problem = fmt.Errorf("this method is a step's %s, not its %s", direction, step.Direction)
	}
	if read.problem != nil {
		return nil, status.Errorf(codes.Unimplemented, "invalid step call: %v", read.problem)
	}
	return step, nil
}

// reader reads metadata values and keeps the first error.
type reader struct {
	values  metadata.MD
	problem error
}

func (read *reader) text(key string) string {
	found := read.values.Get(key)
	if len(found) == 0 {
		read.fail(fmt.Errorf("%s is missing", key))
		return ""
	}
	return found[len(found)-1]
}

func (read *reader) optional(key string) string {
	if len(read.values.Get(key)) == 0 {
		return ""
	}
	return read.text(key)
}

func (read *reader) number(key string) int {
	number, err := strconv.Atoi(read.text(key))
	if err != nil || number < 1 {
		read.fail(fmt.Errorf("%s must be a positive integer", key))
	}
	return number
}

func (read *reader) instant(key string) time.Time {
	instant, err := time.Parse(time.RFC3339Nano, read.text(key))
	if err != nil {
		read.fail(fmt.Errorf("%s must be an RFC 3339 timestamp", key))
	}
	return instant
}

func (read *reader) fail(problem error) {
	if read.problem == nil {
		read.problem = problem
	}
}
