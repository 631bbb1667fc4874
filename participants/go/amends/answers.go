package amends

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"unicode/utf8"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// Trailers that qualify a call's outcome.
const (
	sealedTrailer   = "amends-sealed"
	checkedTrailer  = "amends-row-checked"
	executedTrailer = "amends-executed"
	responseTrailer = "amends-action-response"
	abortTrailer    = "amends-abort-bin" // gRPC base64-encodes "-bin" values, so UTF-8 is allowed
)

// Rejected is a final rejection. Return it from a handler to roll back the handler's work. Code must be one that
// gRPC never generates: FailedPrecondition, InvalidArgument, NotFound, OutOfRange or AlreadyExists. Any other code
// leaves the outcome unknown, unless the step adds it to its rejection codes.
type Rejected struct {
	Code    codes.Code
	Reason  string // machine-readable, such as "TOO_FEW_POINTS"
	Message string // human-readable

	sealed bool // the barrier has recorded that this key will never run
}

func (no *Rejected) Error() string { return no.Message }

// codeNames are the stored names of the codes that can be rejections.
var codeNames = map[codes.Code]string{
	codes.FailedPrecondition: "FAILED_PRECONDITION",
	codes.InvalidArgument:    "INVALID_ARGUMENT",
	codes.NotFound:           "NOT_FOUND",
	codes.OutOfRange:         "OUT_OF_RANGE",
	codes.AlreadyExists:      "ALREADY_EXISTS",
	codes.Aborted:            "ABORTED",
	codes.DataLoss:           "DATA_LOSS",
}

func codeOf(name string) codes.Code {
	for code, known := range codeNames {
		if known == name {
			return code
		}
	}
	return codes.FailedPrecondition
}

// TryLater reports that nothing was done and asks for a retry. It does not use the step's retry budget.
type TryLater struct{ Message string }

func (later *TryLater) Error() string { return later.Message }

// recoveredField is the number of amends.v1.RecoveredResponse.action_response.
const recoveredField = 18997

// recovered rolls a compensation back, and gives the coordinator the action's response that its request lacked.
type recovered struct{ response []byte }

func (*recovered) Error() string { return "the request lacks the action's response" }

// unknown reports an unknown outcome, which the coordinator retries.
type unknown struct{ message string }

func (answer *unknown) Error() string { return answer.message }

func unknownf(format string, values ...any) error {
	return &unknown{message: fmt.Sprintf(format, values...)}
}

// toStatus converts an error to a status and trailers. Unexpected errors may contain secrets, so their text is only
// logged.
func toStatus(ctx context.Context, participant string, err error) error {
	var no *Rejected
	var later *TryLater
	var nothingKnown *unknown
	switch {
	case err == nil:
		return nil
	case errors.As(err, &no):
		if no.sealed {
			setTrailer(ctx, sealedTrailer, "1")
		}
		refusal := status.New(no.Code, truncate(no.Message, messageLimitBytes))
		reason := &errdetails.ErrorInfo{Domain: participant, Reason: truncate(no.Reason, reasonLimitBytes)}
		if detailed, problem := refusal.WithDetails(reason); problem == nil {
			refusal = detailed
		}
		return refusal.Err()
	case errors.As(err, &later):
		setTrailer(ctx, executedTrailer, "no")
		return status.Error(codes.Unavailable, truncate(later.Message, messageLimitBytes))
	case errors.As(err, &nothingKnown):
		return status.Error(codes.Aborted, truncate(nothingKnown.message, messageLimitBytes))
	case ctx.Err() != nil:
		return status.FromContextError(ctx.Err()).Err()
	default:
		slog.ErrorContext(ctx, "a call failed", "error", err)
		return status.Error(codes.Unknown, "the call failed; see the participant's log")
	}
}

func setTrailer(ctx context.Context, key, value string) {
	if err := grpc.SetTrailer(ctx, metadata.Pairs(key, value)); err != nil {
		slog.ErrorContext(ctx, "a trailer was not set", "key", key, "error", err)
	}
}

// By default nginx replaces a reply with over 4 KiB of headers by HTTP 502, which makes a rejection an unknown outcome.
// The message is sent twice: percent-encoded, and in base64 inside the status details.
const (
	messageLimitBytes = 1024
	reasonLimitBytes  = 256
)

// truncate returns valid UTF-8 that takes at most limit bytes after percent-encoding.
func truncate(text string, limit int) string {
	text = strings.ToValidUTF8(text, "?")
	for i, char := range text {
		if char >= ' ' && char <= '~' && char != '%' {
			limit--
		} else {
			limit -= 3 * utf8.RuneLen(char)
		}
		if limit < 0 {
			return text[:i]
		}
	}
	return text
}
