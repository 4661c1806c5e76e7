package main

import (
	"fmt"
	"slices"
	"strings"
)

// union is what all watches together saw, by revision. Two that saw different things at one revision are a failure.
func union(all []*watch) (truth, error) {
	seen := truth{}
	for _, one := range all {
		for revision, events := range byRevision(one) {
			before, known := seen[revision]
			if known && !slices.EqualFunc(before, events, sameEvent) {
				return nil, fmt.Errorf("watches differ at revision %d: %v, and by way of %s %v", revision, before, one.Member, events)
			}
			seen[revision] = events
		}
	}
	return seen, appliedOnce(seen)
}

// appliedOnce counts the applications of each put. Each has a value of its own, except the last one, which is repeated.
func appliedOnce(seen truth) error {
	first := map[string]int64{}
	for revision, events := range seen {
		for _, e := range events {
			if other, known := first[e.KV.Value]; known && other != revision && strings.Contains(e.KV.Value, ".") {
				return fmt.Errorf("the put of %q was applied twice, at revisions %d and %d", e.KV.Value, other, revision)
			}
			first[e.KV.Value] = revision
		}
	}
	return nil
}

func byRevision(one *watch) truth {
	seen := truth{}
	for _, told := range one.Responses {
		for _, e := range told.Events {
			seen[e.KV.Mod] = append(seen[e.KV.Mod], e)
		}
	}
	return seen
}

// validateShape holds a watch against what etcd promises of every one, whatever was written.
func validateShape(one *watch) error {
	fail := func(told watched, what string) error {
		return fmt.Errorf("watch from %d by way of %s: %s, at %+v", one.From, one.Member, what, told)
	}
	var last, progress int64
	for _, told := range one.Responses {
		here := map[string]bool{}
		first := true
		for _, e := range told.Events {
			name := fmt.Sprint(e.KV.Mod, e.KV.Key)
			switch {
			case e.KV.Mod < one.From:
				return fail(told, "an event before what was asked for")
			case e.KV.Mod <= progress:
				return fail(told, fmt.Sprintf("an event of a revision that a notification at %d said was past", progress))
			case here[name]:
				return fail(told, "an event twice")
			case e.KV.Mod < last:
				return fail(told, "an event out of order")
			case first && e.KV.Mod == last:
				return fail(told, "the events of one revision in two responses")
			case e.KV.Mod > told.Revision:
				return fail(told, "an event of the future")
			}
			here[name], first, last = true, false, e.KV.Mod
		}
		if told.Progress {
			progress = max(progress, told.Revision)
		}
	}
	return nil
}

// replay is the store after each of its revisions, and the events of each, in the order that explains all answers.
func replay(order []operation) (truth, map[int64]*state) {
	events, states := truth{}, map[int64]*state{}
	now := newState()
	states[now.rev] = now
	for _, op := range order {
		next := now.begin()
		if op.Response.Unknown && now.ended {
			continue
		}
		next.do(op.Request)
		after := next.finish()
		if after.rev != now.rev {
			events[after.rev] = next.events
		}
		now = after
		states[now.rev] = now
	}
	return events, states
}

// validateReliable holds a watch against what happened: no event is missing, none is another.
func validateReliable(one *watch, happened truth) error {
	seen, last := byRevision(one), one.last()
	for revision, events := range happened {
		if revision < one.From || revision > last {
			continue
		}
		if !slices.EqualFunc(seen[revision], events, sameEvent) {
			return fmt.Errorf("watch from %d to %d by way of %s: at revision %d it told %v, but there was %v",
				one.From, last, one.Member, revision, seen[revision], events)
		}
	}
	for revision, events := range seen {
		if happened[revision] == nil {
			return fmt.Errorf("watch from %d by way of %s: at revision %d nothing happened, but it told %v",
				one.From, one.Member, revision, events)
		}
	}
	return nil
}

// validateOldReads holds reads that need not be the newest against the store as it was at the revision they name.
func validateOldReads(all []operation, states map[int64]*state) (int, error) {
	checked := 0
	for _, op := range all {
		read, told := op.Request, op.Response
		if !read.Serializable && read.Rev == 0 || told.Unknown {
			continue
		}
		at := told.Revision
		if read.Rev != 0 {
			at = read.Rev
		}
		then := states[at]
		if then == nil {
			return checked, fmt.Errorf("%v by way of %s was answered at revision %d, which there never was", read, op.Member, at)
		}
		if want := then.begin().do(read); !sameAnswer(want, told) {
			return checked, fmt.Errorf("%v by way of %s at revision %d gave %v, but there was %v", read, op.Member, at, told, want)
		}
		checked++
	}
	return checked, nil
}
