// Shows whether compaction keeps up on the throttled disk, while both servers are offered the same rate of updates.

package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

const (
	sustained = "sustained updates"
	// A round is the interval between compactions, and lasts a quarter of --seconds.
	rounds           = 12
	roundsPerQuarter = rounds / 4
)

// sustainedUpdates uses a new database, so that its sizes do not depend on which other phases ran.
func sustainedUpdates(r *run, w workload, limits *throttle) (err error) {
	m, err := r.newMember("sustained")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, m.remove()) }()
	// The fill is throttled too, because the kernel may charge a write to the cgroup that first cached the page.
	m.throttle, m.isFilling = limits, false
	return runSteps(
		m.start,
		m.timed(sustained+": fill", func() error { return m.fill(w, w.pods) }),
		r.wait(r.period/4),
		m.timed(sustained, func() error { return m.updateAndCompact(w) }),
	)
}

// updateAndCompact offers updates at sustainedRate.
func (m *member) updateAndCompact(w workload) error {
	var acknowledged atomic.Int64
	update := func() error {
		err := m.update(w)
		if err == nil {
			acknowledged.Add(1)
		}
		return err
	}
	m.record(sustained+": offered, 1/s", m.sustainedRate)
	start, cpuBefore := time.Now(), m.cpuSeconds()
	stop := atRate(m.sustainedRate, update)
	ctx, cancel := context.WithCancel(m.ctx)
	compactions := &compactor{ctx: ctx, kv: pb.NewKVClient(m.bulk)}
	err := m.compactInRounds(compactions)
	achieved := float64(acknowledged.Load()) / time.Since(start).Seconds()
	cancel()
	updates := stop()
	compactions.calls.Wait()
	if err != nil {
		return err
	}
	m.record(sustained+": achieved, 1/s", achieved)
	m.record(sustained+": p99, ms", updates.p99Milliseconds())
	m.record(sustained+": server CPU, s", m.cpuSeconds()-cpuBefore)
	m.record(sustained+": longest compaction, s", compactions.longest.Seconds())
	failures := slices.Concat(updates.failures, compactions.failures)
	m.record(sustained+": failed calls", float64(len(failures)))
	if len(failures) > 0 && m.server == "etched" {
		return failures[0]
	}
	return nil
}

// compactInRounds compacts after each round, up to the revision at which that round began, as an apiserver does. It
// records the sizes just before a compaction, when the previous one has had a whole round to finish.
func (m *member) compactInRounds(c *compactor) error {
	start := time.Now()
	var previous int64
	for round := 0; round <= rounds; round++ {
		if err := m.wait(time.Until(start.Add(time.Duration(round) * m.period / 4)))(); err != nil {
			return err
		}
		// The database may grow without bound, whatever the scale.
		if _, err := requireSpace(m.directory, logBytes); err != nil {
			return err
		}
		status, err := m.status()
		if err != nil {
			return err
		}
		if round%roundsPerQuarter == 0 {
			name := fmt.Sprintf("%s, after %d/4: ", sustained, round/roundsPerQuarter)
			m.record(name+"size, MB", float64(status.DbSize)/1e6)
			m.record(name+"size in use, MB", float64(status.DbSizeInUse)/1e6)
			m.record(name+"compaction lag, revisions", float64(c.lag()))
		}
		if round < rounds {
			c.request(previous)
		}
		previous = status.Header.Revision
	}
	return nil
}

// compactor requests compactions without waiting for earlier ones. They are physical, because neither server has a
// metric for the revision up to which records have left the file.
type compactor struct {
	ctx       context.Context
	kv        pb.KVClient
	calls     sync.WaitGroup
	requested int64

	// mutex guards the results of the calls.
	mutex    sync.Mutex
	finished int64
	// longest includes a compaction that was still running when ctx ended, with its duration until then.
	longest  time.Duration
	failures []error
}

func (c *compactor) request(revision int64) {
	if revision <= c.requested {
		return
	}
	c.requested = revision
	c.calls.Go(func() {
		start := time.Now()
		_, err := c.kv.Compact(c.ctx, &pb.CompactionRequest{Revision: revision, Physical: true})
		c.mutex.Lock()
		defer c.mutex.Unlock()
		c.longest = max(c.longest, time.Since(start))
		if err == nil {
			c.finished = max(c.finished, revision)
		} else if c.ctx.Err() == nil {
			c.failures = append(c.failures, err)
		}
	})
}

func (c *compactor) lag() int64 {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	return c.requested - c.finished
}
