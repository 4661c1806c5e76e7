package main

// A round of progress has one lasting condition in place of faults, under which a quorum can talk. It checks that the
// cluster works meanwhile, and not only that it does nothing wrong:
//
//	grant leases ─> disks get slow, one member goes away ─> reads, writes and renewals at the others
//	             ─> the member comes back, disks stay slow ─> it catches up ─> all leases are there
//
// Each bound is what the delays cost, and seconds for a machine that does other things. Time in which this program
// itself did not run is added to it.

import (
	"context"
	"errors"
	"fmt"
	"math/rand"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etched.local/compat-tests/support/disks"
	"etched.local/compat-tests/support/relay"
)

// progress is the name of such rounds for -only.
const progress = "progress"

// condition is what lasts in a round of progress.
type condition struct {
	// Slow names the scope of the members whose syncs of SlowFiles take SyncTime; empty for none.
	Slow      string        `json:",omitempty"`
	SlowFiles disks.Files   `json:",omitempty"`
	SyncTime  time.Duration `json:",omitempty"`
	// Away names the absence of one member, which is the leader or a follower.
	Away       string
	LeaderAway bool `json:",omitempty"`
}

// absence keeps a member from doing its part, until endAbsence.
type absence struct {
	name  string
	disks bool
	begin func(c *cluster, m *member)
}

var absences = []absence{
	{"is cut off", false, func(c *cluster, m *member) {
		rules := relay.Rules{}
		for _, other := range c.without(m) {
			rules[[2]uint64{m.id.Load(), other.id.Load()}] = relay.Rule{Cut: true}
			rules[[2]uint64{other.id.Load(), m.id.Load()}] = relay.Rule{Cut: true}
		}
		c.network.Set(relay.WithUnnamed(rules))
	}},
	{"is killed", false, func(_ *cluster, m *member) { m.kill() }},
	{"is paused", false, func(_ *cluster, m *member) { m.pause(true) }},
	{"has a hung log", true, func(_ *cluster, m *member) { m.hinder(disks.Syncs{Hung: true, Of: disks.Log}) }},
	{"has a hung store", true, func(_ *cluster, m *member) { m.hinder(disks.Syncs{Hung: true, Of: disks.Store}) }},
}

func (o *condition) absence() absence {
	return absences[slices.IndexFunc(absences, func(a absence) bool { return a.name == o.Away })]
}

func (o *condition) disks() bool { return o.Slow != "" || o.absence().disks }

func (o *condition) String() string {
	text := "progress while a follower " + o.Away
	if o.LeaderAway {
		text = "progress while the leader " + o.Away
	}
	if o.Slow != "" {
		text += fmt.Sprintf(" and the %s of %s syncs in %v", o.SlowFiles, o.Slow, o.SyncTime)
	}
	return text
}

func progressPlan(seed int64, rng *rand.Rand) plan {
	o := &condition{Away: absences[rng.Intn(len(absences))].name, LeaderAway: rng.Intn(3) == 0}
	if rng.Intn(3) > 0 {
		o.Slow, o.SlowFiles = scopes[rng.Intn(len(scopes))].name, []disks.Files{disks.Log, disks.Store}[rng.Intn(2)]
		o.SyncTime = time.Duration(5+rng.Intn(400)) * time.Millisecond
		if rng.Intn(4) == 0 {
			o.SyncTime = 1300 * time.Millisecond
		}
	}
	p := plan{Seed: seed, Kinds: slices.Repeat([]kind{etched}, []int{3, 3, 3, 5}[rng.Intn(4)]), Flags: flags(rng), Progress: o}
	if rng.Intn(4) > 0 {
		p.RoundTrip = roundTrip(rng)
	}
	return p
}

// logTime is how long a sync of the log may take.
func (o *condition) logTime() time.Duration {
	if o == nil || o.SlowFiles != disks.Log {
		return 0
	}
	return o.SyncTime
}

// loadAllowance is what a machine that does other things may add to a request.
const loadAllowance = 4 * time.Second

// requestBound is for a request under a leader that stays. It goes to the leader, to a quorum and back, and may first wait for
// such a round of others. Three logs are on its way, each of which may be in a sync already.
func (p plan) requestBound() time.Duration {
	return loadAllowance + 4*p.RoundTrip + 6*p.Progress.logTime()
}

// recoveryBound is for requests if the leader changes: it takes some timeouts to notice a hung disk, and votes can be split.
func (p plan) recoveryBound() time.Duration { return 4*p.requestBound() + 15*p.election() }

// catchUpBound is for a member that returns. It may have to start, and to make a new store from a snapshot.
func (p plan) catchUpBound() time.Duration { return p.recoveryBound() + 40*p.Progress.SyncTime }

// stalls measures how long this program was kept from running.
type stalls struct{ total, longest atomic.Int64 }

func (s *stalls) measure(ctx context.Context) {
	const step, tolerance = 20 * time.Millisecond, 100 * time.Millisecond
	for ctx.Err() == nil {
		start := time.Now()
		time.Sleep(step)
		if delay := int64(time.Since(start) - tolerance); delay > 0 {
			s.total.Add(delay)
			s.longest.Store(max(s.longest.Load(), delay))
		}
	}
}

// stopwatch gives a function that tells how long this program has run since.
func (s *stalls) stopwatch() func() time.Duration {
	start, before := time.Now(), s.total.Load()
	return func() time.Duration { return time.Since(start) - time.Duration(s.total.Load()-before) }
}

// checkProgress brings about the condition of the plan, and fails if a bound is missed.
func (r *round) checkProgress() error {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	go r.stalls.measure(ctx)
	c, o, rng := r.cluster, r.plan.Progress, rand.New(rand.NewSource(r.plan.Seed))
	absent := scopes[1].chosen(c, rng)[0]
	if !o.LeaderAway {
		absent = c.without(absent)[rng.Intn(len(r.plan.Kinds)-1)]
	}
	slow, others := r.slowMembers(rng), c.without(absent)
	leases, err := r.keepLeases(ctx, others)
	if err != nil {
		return err
	}
	slowSyncs := disks.Syncs{Delay: o.SyncTime, Of: o.SlowFiles}
	for _, m := range slow {
		m.hinder(slowSyncs)
	}
	c.away.Store(absent)
	o.absence().begin(c, absent)
	if err := r.probeAll(others, leases.ttl+2*time.Second); err != nil {
		return err
	}
	if !slices.Contains(slow, absent) {
		slowSyncs = disks.Syncs{}
	}
	if err := errors.Join(c.endAbsence(absent, slowSyncs), r.awaitCatchUp(absent)); err != nil {
		return err
	}
	for _, m := range slow {
		m.disk.Set(disks.Syncs{})
	}
	c.away.Store(nil)
	return errors.Join(c.heal(), leases.checkNoneExpired())
}

func (r *round) slowMembers(rng *rand.Rand) []*member {
	for _, s := range scopes {
		if s.name == r.plan.Progress.Slow {
			return s.chosen(r.cluster, rng)
		}
	}
	return nil
}

// endAbsence ends the absence of a member, whose disk is then such.
func (c *cluster) endAbsence(m *member, syncs disks.Syncs) error {
	c.network.Set(nil)
	m.pause(false)
	if m.disk != nil {
		m.disk.Set(syncs)
	}
	if m.failed() {
		return fmt.Errorf("%s has ended by itself", m.name)
	}
	return m.start(c.programs)
}

// probeAll probes each of these members for so long.
func (r *round) probeAll(members []*member, duration time.Duration) error {
	failures := make([]error, len(members))
	var wg sync.WaitGroup
	for i, m := range members {
		wg.Go(func() { failures[i] = r.probe(m, clientCount+i, duration) })
	}
	wg.Wait()
	return errors.Join(failures...)
}

// probe writes and reads at one member in turn, at least twice each. A request may miss its bound only if the leader changes,
// which the term of the next answer shows. The first request may meet the beginning of the condition.
func (r *round) probe(m *member, lane int, duration time.Duration) error {
	var term uint64
	for number, elapsed := 0, r.stalls.stopwatch(); number < 5 || elapsed() < duration; number++ {
		next := func(attempt int) request {
			if number%2 == 1 {
				return request{Kind: "get", Key: keysFrom, End: keysEnd}
			}
			return request{Kind: "put", Key: keysFrom + "0", Value: fmt.Sprintf("%d.%d.%d", lane, number, attempt)}
		}
		stopwatch, stalled := r.stalls.stopwatch(), r.stalls.total.Load()
		response, firstErr := r.sendProbe(m, lane, next(0))
		for attempt, err := 1, firstErr; err != nil; attempt++ {
			if stopwatch() > r.plan.recoveryBound() {
				return fmt.Errorf("no progress: %s has answered no %s for %v: %w", m.name, next(0).Kind, stopwatch(), err)
			}
			time.Sleep(50 * time.Millisecond)
			response, err = r.sendProbe(m, lane, next(attempt))
		}
		excused := number == 0 || response.Term != term || time.Duration(r.stalls.total.Load()-stalled) > loadAllowance/4
		if firstErr != nil && !excused {
			return fmt.Errorf("no progress: a %s at %s had no answer within %v, and the leader of term %d stayed: %w",
				next(0).Kind, m.name, r.plan.requestBound(), term, firstErr)
		}
		term = response.Term
		time.Sleep(50 * time.Millisecond)
	}
	return nil
}

// sendProbe sends one request, for at most the bound of a request, and adds it to the history.
func (r *round) sendProbe(m *member, lane int, req request) (response, error) {
	ctx, cancel := context.WithTimeout(context.Background(), r.plan.requestBound())
	defer cancel()
	op := operation{Client: "probe", Lane: lane, Member: m.name, Call: r.history.now(), Request: req}
	resp, err := m.kv.Do(ctx, wire(req))
	switch {
	case err == nil:
		op.Response = answerOf(resp)
	case req.Kind == "put":
		op.Response = response{Unknown: true, Err: err.Error()}
	default:
		return response{}, err
	}
	r.history.add(op)
	return op.Response, err
}

// awaitCatchUp waits until a member has by itself the newest revision that a client has seen by now.
func (r *round) awaitCatchUp(m *member) error {
	want, stopwatch := r.history.newest(), r.stalls.stopwatch()
	for {
		ctx, cancel := context.WithTimeout(context.Background(), loadAllowance)
		response, err := m.kv.Get(ctx, keysFrom, clientv3.WithSerializable())
		cancel()
		if err == nil && response.Header.Revision >= want {
			return nil
		}
		if stopwatch() > r.plan.catchUpBound() {
			return fmt.Errorf("no progress: %s is not at revision %d after %v: %v %v", m.name, want, stopwatch(), response, err)
		}
		time.Sleep(50 * time.Millisecond)
	}
}
