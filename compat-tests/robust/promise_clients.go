package main

// The clients of package promises work in each round. Their keys are outside the model, but take revisions. So the
// model gets one operation for each such revision that the witness has seen.

import (
	"context"
	"fmt"
	"slices"
	"time"

	"etched.local/compat-tests/robust/promises"
)

// isStrict is whether a member of this kind runs etched during the whole round. Only then is it held to the promises
// that etcd is known to break.
func (c *cluster) isStrict(k kind) bool { return k == etched && c.keepsKinds }

func (p plan) changesKinds() bool {
	return slices.ContainsFunc(p.Faults, func(step planned) bool {
		return slices.ContainsFunc(kindFaults(), func(f fault) bool { return f.name == step.Name })
	})
}

// callable are the members that clients may call now.
func (c *cluster) callable() []promises.Member {
	var members []promises.Member
	for _, m := range c.without(c.away.Load()) {
		members = append(members, promises.Member{Name: m.name, Address: m.client, Client: m.load, Root: m.kv, Strict: c.isStrict(m.is())})
	}
	return members
}

func (c *cluster) startPromises() {
	p := c.plan
	c.promises = promises.Start(promises.Config{Members: c.callable, Began: c.history.began, Seed: p.Seed,
		Latency: 2*p.RoundTrip + 2*p.Progress.logTime(), StrictLeases: c.isStrict(etched) && !slices.Contains(p.Kinds, etcd),
		Python: c.programs.python, User: string(p.as(ordinary)), Password: string(p.as(ordinary))})
}

// awaitWitness waits until the witness has seen this revision.
func (c *cluster) awaitWitness(ctx context.Context, revision int64) error {
	for c.promises.Witnessed() < revision {
		if ctx.Err() != nil {
			return fmt.Errorf("the watch of all keys is at revision %d, the store at %d", c.promises.Witnessed(), revision)
		}
		time.Sleep(time.Millisecond)
	}
	return nil
}

// closePromises waits until the witness has seen each revision that another client has, and returns the record.
func (r *round) closePromises() (promises.Record, error) {
	r.cluster.promises.Stop()
	newest := r.history.newest()
	for _, w := range r.watchers {
		newest = max(newest, w.reached())
	}
	err := r.plan.within(func(ctx context.Context) error { return r.cluster.awaitWitness(ctx, newest) })
	return r.cluster.promises.Close(), err
}

// withOutside returns the history with the revisions of keys outside the model, and adds these to `seen`.
func withOutside(seen truth, ops []operation, changes []promises.Change) []operation {
	calls, lane := callsBefore(ops), 0
	for _, op := range ops {
		lane = max(lane, op.Lane+1)
	}
	ops = slices.Clone(ops)
	for _, change := range changes {
		if change.Key >= keysFrom && change.Key < keysEnd || seen[change.Revision] != nil {
			continue
		}
		seen[change.Revision] = []event{{KV: kv{Key: change.Key, Mod: change.Revision}}}
		ops = append(ops, operation{Client: "witness", Lane: lane, Call: min(calls(change.Revision), change.Seen), Return: change.Seen,
			Request: request{Kind: "outside", Key: change.Key}, Response: response{Revision: change.Revision}})
	}
	return ops
}
