package faults

// What keeps the speed of the machine out of a comparison.

import (
	"context"
	"os/exec"
	"slices"
	"sync"
	"time"

	"etched.local/compat-tests/support/harness"
)

// barrier keeps the variants of a row in step.
type barrier struct {
	mu               sync.Mutex
	parties, waiting int
	open             chan struct{}
}

func newBarrier(parties int) *barrier { return &barrier{parties: parties, open: make(chan struct{})} }

func (b *barrier) wait() { <-b.update(func() { b.waiting++ }) }

func (b *barrier) leave() { b.update(func() { b.parties-- }) }

func (b *barrier) update(change func()) <-chan struct{} {
	b.mu.Lock()
	defer b.mu.Unlock()
	change()
	open := b.open
	if b.waiting == b.parties {
		close(open)
		b.waiting, b.open = 0, make(chan struct{})
	}
	return open
}

// stalls are the times in which the test itself did not run.
type stalls struct {
	mu    sync.Mutex
	spans [][2]time.Time
}

var machineStalls stalls

func (s *stalls) observe(ctx context.Context) {
	for last := time.Now(); harness.Sleep(ctx, 50*time.Millisecond); {
		now := time.Now()
		if now.Sub(last) > slowAfter/2 {
			s.mu.Lock()
			s.spans = append(s.spans, [2]time.Time{last, now})
			s.mu.Unlock()
		}
		last = now
	}
}

func (s *stalls) stalled(from, to time.Time) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.ContainsFunc(s.spans, func(span [2]time.Time) bool { return span[0].Before(to) && span[1].After(from) })
}

// inOwnSession prepares a program that stands for another machine. Linux can share the CPUs among sessions. In one
// session, all clusters together would then get only as much as one compiler beside them.
func inOwnSession(command ...string) *exec.Cmd { return exec.Command("setsid", command...) }
