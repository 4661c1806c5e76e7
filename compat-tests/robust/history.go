package main

import (
	"fmt"
	"math"
	"strings"
	"sync"
	"time"

	"github.com/anishathalye/porcupine"
)

// operation is one call of a client, with its times since the history began.
type operation struct {
	Client, Member string
	Lane           int
	Call, Return   time.Duration
	Request        request
	Response       response
}

// open is the return of an operation that has no known end.
const open = time.Duration(math.MaxInt64)

// history is what all clients did, while they do it.
type history struct {
	mu    sync.Mutex
	began time.Time
	all   []operation
	lanes int

	failures []failure
	restarts []restart
	// expiries are the places in `all` of what says when a lease may end.
	expiries map[int64]int
}

func newHistory(clients int) *history {
	return &history{began: time.Now(), lanes: clients, expiries: map[int64]int{}}
}

func (h *history) now() time.Duration { return time.Since(h.began) }

// add takes an operation that was called at that time and has returned now. One without a known end gets a lane of
// its own in the picture, for its client goes on.
func (h *history) add(op operation) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if op.Response.Unknown {
		op.Return, op.Lane = open, h.lanes
		h.lanes++
	} else if op.Return == 0 {
		op.Return = h.now()
	}
	h.all = append(h.all, op)
}

// newest is the highest revision in an answer so far.
func (h *history) newest() int64 {
	h.mu.Lock()
	defer h.mu.Unlock()
	revision := int64(0)
	for _, op := range h.all {
		revision = max(revision, op.Response.Revision)
	}
	return revision
}

// failed takes a call that had no answer and has returned now.
func (h *history) failed(op operation, err error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.failures = append(h.failures, failure{Member: op.Member, What: op.Request.String(), Err: err.Error(), Call: op.Call, Return: h.now()})
}

func (h *history) restarted(one restart) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.restarts = append(h.restarts, one)
}

// lives says that a lease had so much time left at this moment: by itself it does not end before.
func (h *history) lives(lease int64, from time.Duration, seconds int64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	until := from + time.Duration(seconds)*time.Second
	if at, known := h.expiries[lease]; known {
		h.all[at].Call = max(h.all[at].Call, until)
		return
	}
	h.expiries[lease] = len(h.all)
	h.all = append(h.all, operation{Client: "time", Lane: h.lanes, Call: until, Return: open,
		Request: request{Kind: "expire", Lease: lease}, Response: response{Unknown: true}})
	h.lanes++
}

// linearized is the order of the operations that explains all answers, or nil if there is none.
func linearized(c *checker, all []operation, limit time.Duration) (porcupine.CheckResult, porcupine.LinearizationInfo, []operation) {
	var ops []porcupine.Operation
	var kept []operation
	for _, op := range append(withExpiries(c.seen, all), operation{Lane: 0, Call: open - 1, Return: open - 1, Request: request{Kind: "end"}}) {
		if op.Request.Serializable || op.Request.Rev != 0 {
			continue
		}
		kept = append(kept, op)
		ops = append(ops, porcupine.Operation{ClientId: op.Lane, Input: op.Request, Output: op.Response,
			Call: int64(op.Call), Return: int64(op.Return)})
	}
	result, info := porcupine.CheckOperationsVerbose(c.porcupine(), ops, limit)
	if result != porcupine.Ok {
		return result, info, nil
	}
	var order []operation
	for _, number := range info.PartialLinearizations()[0][0] {
		order = append(order, kept[number])
	}
	return result, info, order
}

func (r request) String() string {
	where := r.Key
	if r.End != "" {
		where += ".." + r.End
	}
	switch r.Kind {
	case "put":
		if r.Lease != 0 {
			return fmt.Sprintf("put %s=%s lease %x", where, r.Value, r.Lease)
		}
		return fmt.Sprintf("put %s=%s", where, r.Value)
	case "txn":
		var parts []string
		for _, one := range r.Compares {
			if one.ByValue {
				parts = append(parts, fmt.Sprintf("%s=%s", one.Key, one.Value))
			} else {
				parts = append(parts, fmt.Sprintf("%s@%d", one.Key, one.Mod))
			}
		}
		return fmt.Sprintf("if %s then %v else %v", strings.Join(parts, ","), r.Then, r.Else)
	case "grant", "renew", "revoke", "expire":
		return fmt.Sprintf("%s %x", r.Kind, r.Lease)
	}
	return r.Kind + " " + where
}

func (r response) String() string {
	switch {
	case r.Unknown:
		return "unknown: " + r.Err
	case r.NoLease:
		return "no such lease"
	}
	text := fmt.Sprintf("%v", r.KVs)
	if r.Inner != nil || r.Succeeded {
		text = fmt.Sprintf("%v %v", r.Succeeded, r.Inner)
	}
	if r.Revision != 0 {
		text = fmt.Sprintf("@%d %s", r.Revision, text)
	}
	return text
}

func (one kv) String() string {
	return fmt.Sprintf("%s=%s(%d,%d,%d,%x)", one.Key, one.Value, one.Create, one.Mod, one.Version, one.Lease)
}
