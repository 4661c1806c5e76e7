package main

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// The clients write for so long before the leader is lost.
const beforeLoss = 500 * time.Millisecond

// loseLeader sends a signal to the leader while clients at the followers write in a loop, without a retry. It ends when
// each client has had three writes acknowledged after the election.
func loseLeader(signal syscall.Signal) func(context.Context, *bench) error {
	return func(ctx context.Context, b *bench) error {
		if len(b.pids) != len(b.endpoints) || len(b.pids) < 3 {
			return fmt.Errorf("the loss of a leader needs the processes and endpoints of three members or more")
		}
		var followers []*clientv3.Client
		for _, endpoint := range b.endpoints[1:] {
			conn, err := dial(endpoint)
			if err != nil {
				return err
			}
			defer func() { _ = conn.Close() }()
			followers = append(followers, conn)
		}
		before, err := ask(b.endpoints[0])
		if err != nil {
			return err
		}
		var stats lossStats
		var wg sync.WaitGroup
		for number := range b.clients {
			wg.Go(func() { stats.write(ctx, followers[number%len(followers)], b.key(0)) })
		}
		time.Sleep(beforeLoss)
		if err := syscall.Kill(b.pids[0], signal); err != nil {
			return err
		}
		for stats.elected.Load() == nil && ctx.Err() == nil {
			status, err := followers[0].Status(ctx, b.endpoints[1])
			if now := time.Now(); err == nil && status.Leader != 0 && status.Leader != before.Leader {
				stats.elected.Store(&now)
			}
			time.Sleep(arrivePause)
		}
		wg.Wait()
		if ctx.Err() != nil {
			return ctx.Err()
		}
		b.report.Values["errors"] = float64(stats.errors)
		b.report.Values["longest seconds"] = stats.longest.Seconds()
		b.report.Values["seconds after the election"] = max(0, stats.lastWaited.Sub(*stats.elected.Load()).Seconds())
		return nil
	}
}

// lossStats is what the clients have seen.
type lossStats struct {
	elected atomic.Pointer[time.Time]

	mu      sync.Mutex
	errors  int
	longest time.Duration
	// The last end of a write that began before the election.
	lastWaited time.Time
}

func (l *lossStats) write(ctx context.Context, conn *clientv3.Client, key string) {
	for writesAfter := 0; writesAfter < 3 && ctx.Err() == nil; {
		start, isAfterElection := time.Now(), l.elected.Load() != nil
		_, err := conn.Put(ctx, key, "value")
		l.mu.Lock()
		l.longest = max(l.longest, time.Since(start))
		if !isAfterElection {
			l.lastWaited = time.Now()
		}
		if err != nil {
			l.errors++
		} else if isAfterElection {
			writesAfter++
		}
		l.mu.Unlock()
	}
}
