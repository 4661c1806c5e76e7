package main

// The forms of a Txn. A server chooses by the form whether it proposes a Txn, asks for a read index, or responds from
// its own state.

import (
	"cmp"
	"fmt"
	"slices"
)

// anyTxn is a Txn of a random form.
func (w *worker) anyTxn() request {
	txn := func(then ...request) request {
		key := w.key()
		return request{Kind: "txn", Compares: []compare{{Key: key, Mod: w.known[key].Mod}}, Then: then}
	}
	orElse := func(r request, others ...request) request {
		r.Else = others
		return r
	}
	get, local := request{Kind: "get", Key: w.key()}, request{Kind: "get", Key: w.key(), Serializable: true}
	serializable := orElse(txn(local), local)
	serializable.Serializable = true
	put := w.put()
	// A nested comparison does not see the writes before it.
	afterPut := request{Kind: "txn", Compares: []compare{{Key: put.Key, ByValue: true, Value: put.Value}}, Else: []request{get}}
	forms := []request{
		{Kind: "txn"}, txn(), txn(), txn(),
		{Kind: "txn", Compares: slices.Concat(txn().Compares, txn().Compares)},
		{Kind: "txn", Then: []request{get}},
		txn(get), orElse(txn(), get),
		txn(local, get), orElse(txn(get), local), serializable,
		orElse(txn(), put),
		orElse(txn(txn()), txn()),
		orElse(txn(local, txn(get)), txn(txn(get))),
		orElse(txn(txn(put)), orElse(txn(), w.put())),
		{Kind: "txn", Then: []request{put, afterPut}},
	}
	return forms[w.rng.Intn(len(forms))]
}

func (r request) onlyCompares() bool { return r.Kind == "txn" && len(r.Then)+len(r.Else) == 0 }

// onlyReads is whether no branch writes.
func (r request) onlyReads() bool {
	writes := func(inner request) bool { return !inner.onlyReads() }
	return r.Kind == "get" || r.Kind == "txn" && !slices.ContainsFunc(slices.Concat(r.Then, r.Else), writes)
}

// validateFresh finds a Txn that is answered at an older revision than a call before it. The model refuses this too,
// but cannot name the operation.
func validateFresh(ops []operation) error {
	completed := slices.DeleteFunc(slices.Clone(ops), func(op operation) bool { return op.Response.Revision == 0 })
	slices.SortFunc(completed, func(a, b operation) int { return cmp.Compare(b.Response.Revision, a.Response.Revision) })
	// first has returned first among those with a higher revision than the current one.
	first, next := operation{Return: open}, 0
	for _, op := range completed {
		for ; completed[next].Response.Revision > op.Response.Revision; next++ {
			if completed[next].Return < first.Return {
				first = completed[next]
			}
		}
		if op.Request.Kind == "txn" && !op.Request.Serializable && first.Return < op.Call {
			return fmt.Errorf("a Txn is stale: %v began at %v, and %s answered it at revision %d; %s had told revision %d at %v",
				op.Request, op.Call, op.Member, op.Response.Revision, first.Member, first.Response.Revision, first.Return)
		}
	}
	return nil
}
