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
		var seen loss
		var running sync.WaitGroup
		for number := range b.clients {
			running.Go(func() { seen.write(ctx, followers[number%len(followers)], b.key(0)) })
		}
		time.Sleep(beforeLoss)
		if err := syscall.Kill(b.pids[0], signal); err != nil {
			return err
		}
		for seen.elected.Load() == nil && ctx.Err() == nil {
			status, err := followers[0].Status(ctx, b.endpoints[1])
			if now := time.Now(); err == nil && status.Leader != 0 && status.Leader != before.Leader {
				seen.elected.Store(&now)
			}
			time.Sleep(arrivePause)
		}
		running.Wait()
		if ctx.Err() != nil {
			return ctx.Err()
		}
		b.report.Values["errors"] = float64(seen.errors)
		b.report.Values["longest seconds"] = seen.longest.Seconds()
		b.report.Values["seconds after the election"] = max(0, seen.lastWaited.Sub(*seen.elected.Load()).Seconds())
		return nil
	}
}

// loss is what the clients have seen.
type loss struct {
	elected atomic.Pointer[time.Time]

	mu      sync.Mutex
	errors  int
	longest time.Duration
	// The last end of a write that began before the election.
	lastWaited time.Time
}

func (l *loss) write(ctx context.Context, conn *clientv3.Client, key string) {
	for after := 0; after < 3 && ctx.Err() == nil; {
		began, isAfter := time.Now(), l.elected.Load() != nil
		_, err := conn.Put(ctx, key, "value")
		l.mu.Lock()
		l.longest = max(l.longest, time.Since(began))
		if !isAfter {
			l.lastWaited = time.Now()
		}
		if err != nil {
			l.errors++
		} else if isAfter {
			after++
		}
		l.mu.Unlock()
	}
}
