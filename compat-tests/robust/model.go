package main

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/anishathalye/porcupine"
)

// The model is the whole store with its revision, not a register per key. Each answer of etcd says at which revision
// it was true, so nearly every operation can stand at one place only, and the search stays almost linear although
// nothing is partitioned. What goes wrong shows as follows:
//   - a stale read carries a revision (and values) the store had left before the read was asked for;
//   - after a lost write the next write is given the lost one's revision again, or a read has another value at it;
//   - a write applied twice leaves a revision that no operation made;
//   - a revision that goes backwards is a stale read, even if different clients have seen the two revisions.
//
// An operation whose result is not known stays open to the end. It may take effect at any later time, or never: the
// operation `end`, after all others, makes way for those that did not. Before it such an operation has to change
// something, and what watchers saw at that revision has to be that change. So it can be tried in few places.

// kv is a key as the store has it.
type kv struct {
	Key, Value           string
	Create, Mod, Version int64
	Lease                int64 `json:",omitempty"`
}

// event is one change as a watcher sees it.
type event struct {
	Delete bool `json:",omitempty"`
	// KV of a deletion has the key and the revision only.
	KV   kv
	Prev *kv `json:",omitempty"`
}

// compare of a transaction: on the revision of the last change, or on the value.
type compare struct {
	Key     string
	ByValue bool `json:",omitempty"`
	Value   string
	Mod     int64
}

// request is what a client asked for.
type request struct {
	// Kind is put, get, delete, txn, grant, renew, revoke, expire, outside or end.
	Kind     string
	Key      string    `json:",omitempty"`
	End      string    `json:",omitempty"`
	Value    string    `json:",omitempty"`
	Lease    int64     `json:",omitempty"`
	Compares []compare `json:",omitempty"`
	Then     []request `json:",omitempty"`
	Else     []request `json:",omitempty"`
	// Serializable and Rev are of reads that the model does not know; see validateOldReads.
	Serializable bool  `json:",omitempty"`
	Rev          int64 `json:",omitempty"`
}

// response is what it was told. A put or delete tells what was there before.
type response struct {
	// Unknown is an operation that may have had its effect, may have it later, or never.
	Unknown bool `json:",omitempty"`
	// NoLease is the refusal of a lease that is not there.
	NoLease   bool       `json:",omitempty"`
	Err       string     `json:",omitempty"`
	Revision  int64      `json:",omitempty"`
	Term      uint64     `json:",omitempty"`
	KVs       []kv       `json:",omitempty"`
	Deleted   int64      `json:",omitempty"`
	Succeeded bool       `json:",omitempty"`
	Inner     []response `json:",omitempty"`
}

// state of the store; never changed once made.
type state struct {
	rev    int64
	keys   map[string]kv
	leases map[int64]bool
	ended  bool
	// text is equal exactly for equal states.
	text string
}

func newState() *state {
	return (&state{rev: 1, keys: map[string]kv{}, leases: map[int64]bool{}}).sealed()
}

func (s *state) sealed() *state {
	var text strings.Builder
	fmt.Fprint(&text, s.rev, s.ended)
	for _, key := range slices.Sorted(maps.Keys(s.keys)) {
		fmt.Fprint(&text, s.keys[key])
	}
	fmt.Fprint(&text, slices.Sorted(maps.Keys(s.leases)))
	s.text = text.String()
	return s
}

// change is a state in the making, and the events of it.
type change struct {
	state
	events []event
	// before has the keys that comparisons see, also nested ones.
	before map[string]kv
}

func (s *state) begin() *change {
	return &change{state: state{rev: s.rev, keys: maps.Clone(s.keys), leases: maps.Clone(s.leases), ended: s.ended}, before: s.keys}
}

func (c *change) finish() *state {
	if len(c.events) > 0 {
		c.rev++
	}
	return c.sealed()
}

func (c *change) matching(key, end string) []kv {
	var found []kv
	for _, name := range slices.Sorted(maps.Keys(c.keys)) {
		if name == key || end != "" && name >= key && name < end {
			found = append(found, c.keys[name])
		}
	}
	return found
}

func (c *change) put(r request) []kv {
	old, was := c.keys[r.Key]
	made := kv{Key: r.Key, Value: r.Value, Create: c.rev + 1, Mod: c.rev + 1, Version: 1, Lease: r.Lease}
	e := event{KV: made}
	if was {
		e.KV.Create, e.KV.Version, e.Prev = old.Create, old.Version+1, &old
	}
	c.keys[r.Key] = e.KV
	c.events = append(c.events, e)
	if was {
		return []kv{old}
	}
	return nil
}

func (c *change) delete(gone []kv) {
	for _, old := range gone {
		delete(c.keys, old.Key)
		c.events = append(c.events, event{Delete: true, KV: kv{Key: old.Key, Mod: c.rev + 1}, Prev: &old})
	}
}

func (c *change) attached(lease int64) []kv {
	var found []kv
	for _, one := range c.matching("", "\xff") {
		if one.Lease == lease {
			found = append(found, one)
		}
	}
	return found
}

func (c *change) holds(one compare) bool {
	found, was := c.before[one.Key]
	if one.ByValue {
		return was && found.Value == one.Value
	}
	return found.Mod == one.Mod
}

// knows is whether each lease that these requests name is there.
func (c *change) knows(requests ...request) bool {
	return !slices.ContainsFunc(requests, func(r request) bool {
		return r.Kind == "put" && r.Lease != 0 && !c.leases[r.Lease]
	})
}

// do carries a request out, and gives the answer without its revision.
func (c *change) do(r request) response {
	switch r.Kind {
	case "get":
		return response{KVs: c.matching(r.Key, r.End)}
	case "put":
		if !c.knows(r) {
			return response{NoLease: true}
		}
		return response{KVs: c.put(r)}
	case "delete":
		gone := c.matching(r.Key, r.End)
		c.delete(gone)
		return response{KVs: gone, Deleted: int64(len(gone))}
	case "txn":
		return c.txn(r)
	case "grant":
		c.leases[r.Lease] = true
	case "renew":
		return response{NoLease: !c.leases[r.Lease]}
	case "revoke", "expire":
		if !c.leases[r.Lease] {
			return response{NoLease: true}
		}
		delete(c.leases, r.Lease)
		c.delete(c.attached(r.Lease))
	case "outside":
		c.rev++
	case "end":
		c.ended = true
	}
	return response{}
}

func (c *change) txn(r request) response {
	answer := response{Succeeded: true}
	for _, one := range r.Compares {
		answer.Succeeded = answer.Succeeded && c.holds(one)
	}
	branch := r.Then
	if !answer.Succeeded {
		branch = r.Else
	}
	if !c.knows(branch...) {
		return response{NoLease: true}
	}
	for _, inner := range branch {
		answer.Inner = append(answer.Inner, c.do(inner))
	}
	return answer
}

// truth is what watchers saw at each revision.
type truth map[int64][]event

// checker is the model beside what watchers saw, which says where an operation without an answer can stand.
type checker struct {
	seen truth
	// missed are leases that some answer said are not there: only for those is it worth a try that one ends without a
	// key.
	missed map[int64]bool
	// newest is the last revision that anybody was told of: beyond it nothing is to be explained.
	newest int64
}

func newChecker(seen truth, history []operation) *checker {
	c := &checker{seen: seen, missed: map[int64]bool{}}
	for revision := range seen {
		c.newest = max(c.newest, revision)
	}
	for _, op := range history {
		c.newest = max(c.newest, op.Response.Revision)
		if op.Response.NoLease {
			for _, inner := range slices.Concat([]request{op.Request}, op.Request.Then, op.Request.Else) {
				c.missed[inner.Lease] = true
			}
		}
	}
	return c
}

// step is whether the operation may come next, and what the store is after it.
func (c *checker) step(s *state, r request, told response) (bool, *state) {
	if told.Unknown {
		return c.unknown(s, r)
	}
	// Most steps of the search fail here, before they have made a state.
	if told.Revision != 0 && told.Revision != s.rev && told.Revision != s.rev+1 {
		return false, s
	}
	next := s.begin()
	answer := next.do(r)
	after := next.finish()
	switch r.Kind {
	case "grant", "end":
		return true, after
	case "revoke":
		// Clients ask again by themselves: an answer that the lease is not there may come from an earlier attempt of
		// its own.
		return (told.NoLease || !answer.NoLease) && c.agrees(s.rev+1, next.events), after
	}
	if answer.NoLease || told.NoLease || r.Kind == "renew" {
		return answer.NoLease == told.NoLease, s
	}
	return told.Revision == after.rev && sameAnswer(answer, told), after
}

func (c *checker) unknown(s *state, r request) (bool, *state) {
	if s.ended {
		return true, s
	}
	// Each step of the search tries all open operations, and nearly all of them fail. So a failure makes no state.
	if r.Kind == "revoke" || r.Kind == "expire" {
		if !s.leases[r.Lease] {
			return false, s
		}
	} else if seen := c.seen[s.rev+1]; len(seen) > 0 && !r.mayCause(seen[0]) {
		return false, s
	}
	next := s.begin()
	next.do(r)
	fits := s.rev < c.newest && c.agrees(s.rev+1, next.events)
	if len(next.events) == 0 {
		fits = (r.Kind == "revoke" || r.Kind == "expire") && s.leases[r.Lease] && c.missed[r.Lease]
	}
	if !fits {
		return false, s
	}
	return true, next.finish()
}

// mayCause is whether this request on keys has the event in some state.
func (r request) mayCause(e event) bool {
	switch r.Kind {
	case "put":
		return r.Key == e.KV.Key && r.Value == e.KV.Value
	case "delete":
		return e.Delete && (r.Key == e.KV.Key || r.End != "")
	}
	causes := func(inner request) bool { return inner.mayCause(e) }
	return slices.ContainsFunc(r.Then, causes) || slices.ContainsFunc(r.Else, causes)
}

// agrees is whether watchers saw nothing else at that revision. It tells apart what has no revision in its answer.
func (c *checker) agrees(revision int64, events []event) bool {
	seen, known := c.seen[revision]
	return !known || len(events) == 0 || slices.EqualFunc(seen, events, sameEvent)
}

func sameAnswer(a, b response) bool {
	return a.Deleted == b.Deleted && a.Succeeded == b.Succeeded && slices.Equal(a.KVs, b.KVs) &&
		slices.EqualFunc(a.Inner, b.Inner, sameAnswer)
}

// sameEvent is whether two saw the same; what was there before is not told where it is compacted.
func sameEvent(a, b event) bool {
	return a.Delete == b.Delete && a.KV == b.KV && (a.Prev == nil || b.Prev == nil || *a.Prev == *b.Prev)
}

// porcupine is the model in the form the checker takes.
func (c *checker) porcupine() porcupine.Model {
	return porcupine.Model{
		Init: func() any { return newState() },
		Step: func(s, input, output any) (bool, any) {
			ok, next := c.step(s.(*state), input.(request), output.(response))
			return ok, next
		},
		Equal:             func(a, b any) bool { return a.(*state).text == b.(*state).text },
		DescribeOperation: func(input, output any) string { return input.(request).String() + " -> " + output.(response).String() },
		DescribeState:     func(s any) string { return s.(*state).text },
	}
}
