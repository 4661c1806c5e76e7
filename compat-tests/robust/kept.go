package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"

	"etched.local/compat-tests/robust/promises"
)

// result is what one round came to.
type result struct {
	operations, unknown, oldReads, events int
	holds                                 []*promises.Hold
	renewals, attempts                    int
	// elections are terms after the first with several members, snapshots those that members received.
	elections, snapshots int
	revision             int64
	checking             time.Duration
	account              account
	said                 []string
}

// kept is all that was seen in a round, as it is written down when something is wrong with it.
type kept struct {
	Plan       plan
	Operations []operation
	// Watches by the number and the member of each watcher.
	Watches map[string][]*watch
	// Failures and Restarts are for rounds that ask for the reason of each failure.
	Failures []failure `json:",omitempty"`
	Restarts []restart `json:",omitempty"`
	Promises promises.Record
	Attempts []attempt `json:",omitempty"`

	// info is of the check, for the picture.
	info    *porcupine.LinearizationInfo
	checker *checker
}

// checkLimit is for the search; it takes a second for a history that is right.
const checkLimit = 90 * time.Second

func (k *kept) watches() []*watch {
	var all []*watch
	for _, name := range slices.Sorted(maps.Keys(k.Watches)) {
		all = append(all, k.Watches[name]...)
	}
	return all
}

// check returns the first violation that each checker finds.
func (k *kept) check() (result, error) {
	found, err := k.checkModel()
	found.holds, found.renewals, found.attempts = k.Promises.Holds, len(k.Promises.Renewals), len(k.Attempts)
	return found, errors.Join(k.Promises.Check(), validateRights(k.Attempts), validateWrittenOnce(k.Promises.Changes), err)
}

// checkModel holds operations and watches against the model; it gives the first thing that is wrong.
func (k *kept) checkModel() (result, error) {
	began := time.Now()
	found := result{operations: len(k.Operations)}
	terms := map[uint64]bool{}
	for _, op := range k.Operations {
		if op.Response.Unknown {
			found.unknown++
		}
		if op.Response.Term != 0 {
			terms[op.Response.Term] = true
		}
	}
	if len(k.Plan.Kinds) > 1 {
		found.elections = max(0, len(terms)-1)
	}
	watches := k.watches()
	for _, one := range watches {
		if err := validateShape(one); err != nil {
			return found, err
		}
	}
	seen, err := union(watches)
	if err != nil {
		return found, err
	}
	if err := validateFresh(k.Operations); err != nil {
		return found, err
	}
	all := withOutside(seen, k.Operations, k.Promises.Changes)
	k.checker = newChecker(seen, all)
	verdict, info, order := linearized(k.checker, all, checkLimit)
	k.info = &info
	found.checking = time.Since(began)
	if verdict != porcupine.Ok {
		return found, fmt.Errorf("the history is not linearizable: %s; %s", verdict, stuck(info))
	}
	happened, states := replay(order)
	found.revision = int64(len(happened))
	for _, one := range watches {
		for _, told := range one.Responses {
			found.events += len(told.Events)
		}
		if err := validateReliable(one, happened); err != nil {
			return found, err
		}
	}
	if found.oldReads, err = validateOldReads(k.Operations, states); err != nil || !k.Plan.Calm {
		return found, err
	}
	found.account, err = accountFor(k.Failures, k.Restarts, k.Operations)
	return found, err
}

// stuck is the end of the longest order that explains some of the history.
func stuck(info porcupine.LinearizationInfo) string {
	var longest []porcupine.Operation
	for _, one := range info.PartialLinearizationsOperations()[0] {
		if len(one) > len(longest) {
			longest = one
		}
	}
	text := fmt.Sprintf("%d operations can be explained, the last of them are", len(longest))
	for _, op := range longest[max(0, len(longest)-5):] {
		text += fmt.Sprintf("\n       %v -> %v", op.Input, op.Output)
	}
	return text
}

// keep writes down what was seen, and draws it.
func (k *kept) keep(dir string) error {
	text, err := json.MarshalIndent(k, "", " ")
	if err != nil {
		return err
	}
	if err := os.WriteFile(filepath.Join(dir, "history.json"), text, 0o600); err != nil || k.info == nil {
		return err
	}
	return porcupine.VisualizePath(k.checker.porcupine(), *k.info, filepath.Join(dir, "picture.html"))
}

// checkAgain checks a history that was written down.
func checkAgain(path string) error {
	text, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	var k kept
	if err := json.Unmarshal(text, &k); err != nil {
		return err
	}
	found, err := k.check()
	fmt.Printf("%v: %d operations, revision %d, checked in %.2f s\n", k.Plan, found.operations, found.revision, found.checking.Seconds())
	return errors.Join(err, k.keep(filepath.Dir(path)))
}
