package amends

import (
	"cmp"
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

const (
	defaultRejectedCodes = "ALREADY_EXISTS,FAILED_PRECONDITION,INVALID_ARGUMENT,NOT_FOUND,OUT_OF_RANGE"
	undoUnrecorded       = "undo"
)

// terms are the headers that tell a barrier what the coordinator counts as a rejection, and what it knows of the action.
type terms struct {
	rejectedIf    *condition
	pollUntil     *condition
	rejectedCodes []string
	replay        bool
	lacksResponse bool   // the compensation's request was built without the action's response
	wrapResponse  bool   // the coordinator accepts that response inside an amends.v1.RecoveredResponse
	ifUnrecorded  string // set if the action is known to have happened: undoUnrecorded, or "refuse"
	actionHashes  string // the request hashes that the action's row may have
	undoKeys      string // the keys of other sagas' calls that undo this step
	forward       bool   // the saga of this lookup is not rolling back
}

// condition tests one field of an action's response.
type condition struct {
	Field   []protoreflect.FieldNumber
	Values  []any // strings, or the numbers of enum values
	Present bool
	Negated bool
	Python  bool // the field belongs to a Python class, so a test without Values or Present asks for its truth
}

func (read *reader) terms() terms {
	return terms{
		rejectedIf:    read.condition("amends-rejected-if"),
		pollUntil:     read.condition("amends-poll-until"),
		rejectedCodes: strings.Split(cmp.Or(read.optional("amends-rejected-codes"), defaultRejectedCodes), ","),
		replay:        read.optional("amends-replay") != "",
		lacksResponse: read.optional("amends-lacks-response") != "",
		wrapResponse:  read.optional("amends-wrap-response") != "",
		ifUnrecorded:  read.optional("amends-if-unrecorded"),
		actionHashes:  read.optional("amends-action-hashes"),
		undoKeys:      read.optional("amends-undo-keys"),
		forward:       read.optional("amends-forward") != "",
	}
}

func (read *reader) condition(key string) *condition {
	text := read.optional(key)
	if text == "" {
		return nil
	}
	var found condition
	if err := json.Unmarshal([]byte(text), &found); err != nil || len(found.Field) == 0 {
		read.fail(fmt.Errorf("%s must be a condition in JSON", key))
	}
	return &found
}

func (given *terms) isRejection(code codes.Code) bool {
	return slices.Contains(given.rejectedCodes, codeNames[code])
}

// provisional returns a test of whether the coordinator repeats an action to get another response than the stored one.
// A response that cannot be tested is replayed, which is always safe.
func provisional[Response proto.Message](step *Step) func(stored []byte) bool {
	return func(stored []byte) bool {
		if step.seals() {
			return false
		}
		if declined, err := matches[Response](step.rejectedIf, stored); err != nil || declined {
			return err == nil
		}
		finished, err := matches[Response](step.pollUntil, stored)
		return step.pollUntil != nil && err == nil && !finished
	}
}

// matches evaluates a condition on a stored response. Nothing matches a nil condition.
func matches[Response proto.Message](test *condition, stored []byte) (bool, error) {
	if test == nil {
		return false, nil
	}
	response, err := parsed[Response](stored)
	if err != nil {
		return false, err
	}
	message := response.ProtoReflect()
	for i, number := range test.Field {
		field, isLast := message.Descriptor().Fields().ByNumber(number), i == len(test.Field)-1
		asksForTruth := test.Python && !test.Present && test.Values == nil
		if field != nil && isLast && asksForTruth && field.Kind() != protoreflect.BoolKind {
			return false, fmt.Errorf("the saga tests the truth of %s, which only Python can do", field.FullName())
		}
		if field != nil && isLast {
			return test.holds(message, field) != test.Negated, nil
		}
		if field == nil || field.Message() == nil || field.Cardinality() == protoreflect.Repeated {
			break
		}
		message = message.Get(field).Message() // an unset message has default values
	}
	name := response.ProtoReflect().Descriptor().FullName()
	return false, fmt.Errorf("the saga tests field %v of %s: update this participant's proto", test.Field, name)
}

func (test *condition) holds(message protoreflect.Message, field protoreflect.FieldDescriptor) bool {
	if test.Present {
		return message.Has(field)
	}
	value := message.Get(field).Interface()
	if number, isEnum := value.(protoreflect.EnumNumber); isEnum {
		value = float64(number) // as encoding/json reads a number
	}
	if test.Values == nil {
		return value == true
	}
	return slices.Contains(test.Values, value)
}
