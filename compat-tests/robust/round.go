package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand"
	"os"
	"sync"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// round is one cluster, its clients and watchers, under the faults of one plan.
type round struct {
	plan     plan
	dir      string
	cluster  *cluster
	history  *history
	watchers []*watcher
	stalls   stalls
	attempts []attempt
}

// kept is what was seen in the round.
func (r *round) kept() *kept {
	k := &kept{Plan: r.plan, Operations: r.history.all, Watches: map[string][]*watch{},
		Failures: r.history.failures, Restarts: r.history.restarts, Attempts: r.attempts}
	for at, w := range r.watchers {
		k.Watches[fmt.Sprintf("%03d %s", at, w.name)] = w.watches()
	}
	return k
}

// runRound plays a plan, and holds what clients saw against the model. After a failure, its directory has
// the files to find the reason.
func runRound(all programs, dir string, p plan, keepAll bool) (result, error) {
	if err := os.RemoveAll(dir); err != nil {
		return result{}, err
	}
	r := &round{plan: p, dir: dir, history: newHistory(clientCount + len(p.Kinds))}
	var err error
	r.cluster, err = startCluster(all, dir, r.history, p)
	defer r.cluster.close()
	if err != nil {
		return result{}, fmt.Errorf("start: %w", err)
	}
	r.cluster.startPromises()
	failures := r.play()
	seen := r.kept()
	seen.Promises, err = r.closePromises()
	failures = append(failures, err)
	found, err := seen.check()
	found.said, found.snapshots = r.cluster.said, r.cluster.snapshots()
	failures = append(failures, err)
	if err := errors.Join(failures...); err != nil || keepAll {
		r.cluster.keep = true
		return found, errors.Join(err, seen.keep(dir))
	}
	return found, nil
}

// play lets clients work while the plan disturbs, and ends when all is well again.
func (r *round) play() []error {
	watching, endWatches := context.WithCancel(context.Background())
	var watchers, workers sync.WaitGroup
	defer watchers.Wait()
	defer endWatches()
	if err := r.watch(watching, &watchers); err != nil {
		return []error{err}
	}
	shared, err := r.shared()
	if err != nil {
		return []error{err}
	}
	if shared != nil {
		defer shared.Close()
	}
	working, endWork := context.WithCancel(context.Background())
	for lane := range clientCount {
		w := &worker{lane: lane, shared: shared, cluster: r.cluster, history: r.history, known: map[string]kv{},
			rng: rand.New(rand.NewSource(r.plan.Seed + int64(lane)))}
		workers.Go(func() { w.run(working) })
	}
	// A change of users makes other calls fail, and a calm round has no excuse for that.
	if r.plan.Users && !r.plan.Calm {
		workers.Go(func() { r.attempts = r.cluster.revokeRights(working) })
	}
	var unwritten error
	// In a round of progress, clients leave one member alone.
	if addresses := r.addresses(); redirects(r.plan.Seed) && r.plan.Progress == nil {
		workers.Go(func() { unwritten = r.plan.writeOnce(working, addresses) })
	}
	if r.plan.Progress != nil {
		err = r.checkProgress()
	} else if r.plan.Names {
		err = r.checkNames()
	} else {
		err = r.plan.disturb(working, r.cluster)
	}
	endWork()
	workers.Wait()
	r.cluster.promises.Stop()
	if err := errors.Join(err, unwritten); err != nil {
		return []error{err}
	}
	return []error{r.settle(watching, &watchers)}
}

// everyone is the name of a client that knows all members.
const everyone = "all"

func (r *round) addresses() []string {
	var all []string
	for _, m := range r.cluster.list() {
		all = append(all, m.client)
	}
	return all
}

// shared is a client of all members for a round that asks for the reason of each failure, or nil in others. All clients
// have logged in then: the library does so by itself after a call that was refused, but not for streams.
func (r *round) shared() (*clientv3.Client, error) {
	if !r.plan.Calm {
		return nil, nil
	}
	client, err := connect(r.plan.as(ordinary), r.addresses()...)
	if err != nil {
		return nil, err
	}
	all := []*clientv3.Client{client}
	for _, m := range r.cluster.list() {
		all = append(all, m.load)
	}
	for _, one := range all {
		err = errors.Join(err, r.plan.within(func(ctx context.Context) error {
			_, err := one.Get(ctx, keysFrom)
			return err
		}))
	}
	return client, err
}

func (r *round) watch(ctx context.Context, running *sync.WaitGroup) error {
	addresses := r.addresses()
	for at, m := range r.cluster.list() {
		if err := r.watchBy(ctx, running, m.name, at, m.client); err != nil {
			return err
		}
	}
	return r.watchBy(ctx, running, everyone, len(addresses), addresses...)
}

func (r *round) watchBy(ctx context.Context, running *sync.WaitGroup, name string, at int, addresses ...string) error {
	client, err := connect(r.plan.as(ordinary), addresses...)
	if err != nil {
		return err
	}
	w := &watcher{name: name, client: client, rng: rand.New(rand.NewSource(r.plan.Seed - int64(at) - 1))}
	r.watchers = append(r.watchers, w)
	running.Go(func() {
		defer client.Close()
		w.run(ctx)
	})
	return nil
}

// settle reads everything at each member once more, and waits until all watchers have seen the last write.
func (r *round) settle(ctx context.Context, running *sync.WaitGroup) error {
	last, err := r.finalReads()
	if err != nil {
		return err
	}
	if _, err := r.cluster.sameHash(last); err != nil {
		return err
	}
	if err := r.cluster.unexpectedRepair(); err != nil {
		return err
	}
	if err := r.cluster.sameUsers(); err != nil {
		return err
	}
	if err := r.cluster.sameTables(); err != nil {
		return err
	}
	for at, m := range r.cluster.list() {
		if err := r.watchBy(ctx, running, m.name, at+100, m.client); err != nil {
			return err
		}
	}
	gone := map[string]bool{}
	for _, m := range r.cluster.gone {
		gone[m.name] = true
	}
	return r.plan.within(func(context.Context) error {
		for _, w := range r.watchers {
			if at := w.reached(); at < last && !gone[w.name] && (w.name != everyone || len(gone) < len(r.plan.Kinds)) {
				return fmt.Errorf("the watch by way of %s is at revision %d, the store at %d", w.name, at, last)
			}
		}
		return nil
	})
}

// finalReads gives the last revision.
func (r *round) finalReads() (int64, error) {
	last := int64(0)
	ask := func(m *member, read request) error {
		return r.plan.within(func(ctx context.Context) error {
			op := operation{Client: "last", Lane: 0, Member: m.name, Call: r.history.now(), Request: read}
			answer, err := m.kv.Do(ctx, wire(read))
			if errors.Is(err, rpctypes.ErrNoSpace) {
				// An alarm that was on its way when the others were taken back.
				return errors.Join(err, disarm(ctx, m.kv))
			}
			if err == nil {
				op.Response = answerOf(answer)
				last = max(last, op.Response.Revision)
			} else if read.Kind == "put" {
				op.Response = response{Unknown: true, Err: err.Error()}
			} else {
				return err
			}
			r.history.add(op)
			return err
		})
	}
	members := r.cluster.list()
	if err := ask(members[0], request{Kind: "put", Key: keysFrom + "-last", Value: "last"}); err != nil {
		return 0, err
	}
	for _, m := range members {
		if err := ask(m, request{Kind: "get", Key: keysFrom, End: keysEnd}); err != nil {
			return 0, err
		}
	}
	return last, nil
}
