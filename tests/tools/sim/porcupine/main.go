// Checks histories of the simulator with Porcupine, which shares no code with its own checker.
//
// Each line of the input is a history, as `kontiki-sim histories` prints it.
package main

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"math"
	"os"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"
)

// The search takes exponential time in the worst case.
const timeoutPerKey = 2 * time.Second

// The share of the operations whose key must be decided within this time.
const minDecidedPercent = 98

type history struct {
	Name       string
	Operations []operation
}

type operation struct {
	Request struct {
		Key  uint64
		Call variant
	}
	Invoked moment
	Outcome variant
}

// The steps number all events of a history, so they order those with the same time.
type moment struct{ Step int64 }

// A variant of a Rust enum, with the fields of all variants.
type variant struct {
	name     string
	At       moment
	Expected *uint64
	Index    *uint64
	Response *variant
	Value    *uint64
}

func (v *variant) UnmarshalJSON(text []byte) error {
	if text[0] == '"' {
		return json.Unmarshal(text, &v.name)
	}
	type fields variant
	var named map[string]fields
	err := json.Unmarshal(text, &named)
	for name, content := range named {
		*v = variant(content)
		v.name = name
	}
	return err
}

type register struct {
	isSet bool
	value uint64
}

func holding(value *uint64) register {
	if value == nil {
		return register{}
	}
	return register{true, *value}
}

// step executes a call, and returns whether the response is correct. An unknown one always is.
func step(state, input, output any) (bool, any) {
	before, call, response := state.(register), input.(variant), output.(*variant)
	isRefused := call.name == "CompareAndSet" && before != holding(call.Expected)
	after := holding(call.Value)
	if isRefused || call.name == "Read" {
		after = before
	}
	switch {
	case response == nil:
		return true, after
	case response.name == "Found":
		return before == holding(response.Value), after
	default:
		return isRefused == (response.name == "Refused"), after
	}
}

// byKey omits the operations that had no effect and returned nothing.
func byKey(operations []operation) map[uint64][]porcupine.Operation {
	keys := map[uint64][]porcupine.Operation{}
	for _, one := range operations {
		call, end := one.Request.Call, one.Outcome.At.Step
		if one.Outcome.name == "NotApplied" || one.Outcome.name == "Unknown" && call.name == "Read" {
			continue
		}
		if one.Outcome.name == "Unknown" {
			// It may take effect at any later time, also after all others.
			end = math.MaxInt64
		}
		keys[one.Request.Key] = append(keys[one.Request.Key], porcupine.Operation{
			Input: call, Call: one.Invoked.Step, Output: one.Outcome.Response, Return: end,
			Metadata: position(one),
		})
	}
	return keys
}

// position returns where the servers claim that an operation belongs in the order of all. A read
// follows the write at its index.
func position(one operation) uint64 {
	switch {
	case one.Outcome.Index == nil:
		return math.MaxUint64
	case one.Request.Call.name == "Read":
		return 2**one.Outcome.Index + 1
	default:
		return 2 * *one.Outcome.Index
	}
}

// delayCalls lets the operations begin in the order of their positions. Porcupine tries this order
// first, and could not search all orders of a hundred concurrent writes.
//
// The positions are only a hint. Each operation still begins after its real call and ends at its
// real return, so the original history is linearizable if the result is. Returns nil if an
// operation would begin after its return.
func delayCalls(original []porcupine.Operation) []porcupine.Operation {
	delayed := slices.Clone(original)
	slices.SortStableFunc(delayed, func(a, b porcupine.Operation) int {
		return cmp.Compare(a.Metadata.(uint64), b.Metadata.(uint64))
	})
	// Each step is divided, so that all calls have different times.
	parts, last := int64(len(delayed)), int64(-1)
	for at := range delayed {
		one := &delayed[at]
		last = max(last+1, one.Call*parts)
		one.Call = last
		if one.Return < math.MaxInt64 {
			one.Return *= parts
		}
		if one.Call > one.Return {
			return nil
		}
	}
	return delayed
}

// check searches the original history if the hint does not lead to a result.
func check(model porcupine.Model, operations []porcupine.Operation) porcupine.CheckResult {
	delayed := delayCalls(operations)
	if delayed != nil && porcupine.CheckOperationsTimeout(model, delayed, timeoutPerKey) == porcupine.Ok {
		return porcupine.Ok
	}
	return porcupine.CheckOperationsTimeout(model, operations, timeoutPerKey)
}

func main() {
	model := porcupine.Model{Init: func() any { return register{} }, Step: step}
	counts := map[porcupine.CheckResult]int{}
	histories := 0
	for input := json.NewDecoder(os.Stdin); ; histories++ {
		var next history
		if err := input.Decode(&next); errors.Is(err, io.EOF) {
			break
		} else if err != nil {
			log.Fatal(err)
		}
		for key, operations := range byKey(next.Operations) {
			result := check(model, operations)
			counts[result] += len(operations)
			if result == porcupine.Illegal {
				fmt.Printf("%s: key %d is not linearizable\n", next.Name, key)
			}
		}
	}
	good, undecided := counts[porcupine.Ok], counts[porcupine.Unknown]
	fmt.Printf("%d histories: %d operations are linearizable, %d are undecided\n", histories, good, undecided)
	if counts[porcupine.Illegal] > 0 || good == 0 || 100*good < minDecidedPercent*(good+undecided) {
		os.Exit(1)
	}
}
