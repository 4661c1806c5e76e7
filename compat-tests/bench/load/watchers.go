package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync/atomic"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// How often -compact removes what is older than one such time.
const compactPause = 500 * time.Millisecond

// compactWhile compacts, if it is asked for, until the function that it gives is called.
func (b *bench) compactWhile(ctx context.Context) (stop func() error) {
	if !b.compact {
		return func() error { return nil }
	}
	return b.compactAtIntervals(ctx, compactPause, 0)
}

// compactAtIntervals compacts after each pause, first to the revision `old`, until the function that it gives is called.
func (b *bench) compactAtIntervals(ctx context.Context, pause time.Duration, old int64) func() error {
	ctx, cancel := context.WithCancel(ctx)
	ended := make(chan error, 1)
	go func() { ended <- b.compactOld(ctx, pause, old) }()
	return func() error {
		cancel()
		return <-ended
	}
}

// compactOld leaves the watchers the newest history: one that is a little behind must not miss any of it.
func (b *bench) compactOld(ctx context.Context, pause time.Duration, old int64) error {
	tick := time.NewTicker(pause)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-tick.C:
		}
		now, err := b.revisionNow(ctx)
		if err == nil && old > 0 && old < now {
			_, err = b.conns[0].Compact(ctx, old)
			b.report.Values["compactions"]++
		}
		if err != nil && ctx.Err() == nil {
			return fmt.Errorf("compaction: %w", err)
		}
		old = now
	}
}

// runFilters puts and deletes a key: half of its watchers want no puts, the others no deletions.
func runFilters(ctx context.Context, b *bench) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	streams, err := b.watchAll(ctx, func(watcher int) *pb.WatchCreateRequest {
		create := b.watched(0)
		create.Filters = []pb.WatchCreateRequest_FilterType{pb.WatchCreateRequest_FilterType(watcher % 2)}
		return create
	})
	if err != nil {
		return err
	}
	heard := listen(streams)
	put := b.stamped(func(int64) string { return b.key(b.first) }, heard.began)
	var events atomic.Int64
	w := b.workload(func(ctx context.Context, worker int, n int64, due time.Time) error {
		if n%2 == 0 {
			events.Add(int64(b.watchers / 2))
			return put(ctx, worker, n, due)
		}
		answer, err := b.conn(worker).Delete(ctx, b.key(b.first))
		if err == nil {
			events.Add(answer.Deleted * int64((b.watchers+1)/2))
		}
		return err
	})
	return b.measure("filters", func() *outcome {
		writes := drive(ctx, w)
		sum := &outcome{errors: writes.errors, first: writes.first}
		heard.all(ctx, events.Load(), sum)
		return sum
	})
}

// runBehind writes a history, then has watchers that begin before it receive all of it.
func runBehind(ctx context.Context, b *bench) error {
	history := drive(ctx, workload{clients: b.clients, total: b.history, request: b.puts()})
	if history.errors > 0 {
		return history.first
	}
	return b.measure("behind", func() *outcome {
		o := &outcome{}
		began := time.Now()
		events, err := b.catchUp(ctx)
		if err != nil {
			o.failed(err)
		}
		o.operations = events
		o.latency.add(time.Since(began))
		return o
	})
}

// runSlow has watchers of a key, of which one reads nothing until all has been written. Latencies are those of the
// others; the slow one has to get all events too.
func runSlow(ctx context.Context, b *bench) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	streams, err := b.watchAll(ctx, b.watched)
	if err != nil {
		return err
	}
	before, err := b.revisionNow(ctx)
	if err != nil {
		return err
	}
	slow, heard := streams[0], listen(streams[1:])
	slowWatchers := int64((b.watchers + b.streams - 1) / b.streams)
	w := b.workload(b.stamped(func(int64) string { return b.key(b.first) }, heard.began))
	return b.measure("slow", func() *outcome {
		puts := drive(ctx, w)
		sum := &outcome{errors: puts.errors, first: puts.first}
		heard.all(ctx, puts.operations*(int64(b.watchers)-slowWatchers), sum)
		late, wanted := listen([]*stream{slow}), puts.operations*slowWatchers
		err := late.await(ctx, wanted)
		if got := late.received.Load(); got != wanted {
			sum.lost(wanted-got, fmt.Errorf("the slow watchers have %d events of %d since revision %d: %w", got, wanted, before, err))
		}
		return sum
	})
}

// runRestart stops the server, which the caller must start again. Its watchers are those of etcd's Go library, which reconnect by
// themselves: each must receive a later write to its key. The latency is the time without a server. The caller measures the new
// process, because its id is not known here.
func runRestart(ctx context.Context, b *bench) error {
	if len(b.pids) == 0 {
		return errors.New("restart wants the process of the server")
	}
	server := b.pids[0]
	b.pids = nil
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var received, ended atomic.Int64
	watching := drive(ctx, workload{clients: b.clients, total: int64(b.watchers),
		request: func(_ context.Context, _ int, n int64, _ time.Time) error {
			events := b.conn(int(n)).Watch(ctx, b.key(b.first+n), clientv3.WithCreatedNotify())
			if created := <-events; !created.Created {
				return fmt.Errorf("a watcher was not created: %w", created.Err())
			}
			go func() {
				for some := range events {
					received.Add(int64(len(some.Events)))
				}
				ended.Add(1)
			}()
			return nil
		}})
	if watching.errors > 0 {
		return watching.first
	}
	return b.measure("restart", func() *outcome {
		o := &outcome{}
		if err := b.restarted(ctx, server, o); err != nil {
			o.failed(err)
			return o
		}
		late := time.After(eventsLate)
		for received.Load() < int64(b.watchers) {
			select {
			case <-late:
				o.lost(int64(b.watchers)-received.Load(), fmt.Errorf("events are missing, %d watchers have ended", ended.Load()))
				return o
			case <-time.After(time.Millisecond):
			}
		}
		o.operations = received.Load()
		return o
	})
}

// restarted ends the server, and writes each watched key once when it is back.
func (b *bench) restarted(ctx context.Context, server int, o *outcome) error {
	if err := syscall.Kill(server, syscall.SIGTERM); err != nil {
		return err
	}
	killed := time.Now()
	for {
		// The process that ends may still answer.
		if syscall.Kill(server, 0) != nil && listens(b.endpoints[0]) {
			if _, err := ask(b.endpoints[0]); err == nil {
				break
			}
		}
		if err := ctx.Err(); err != nil {
			return fmt.Errorf("the server did not come back: %w", err)
		}
		time.Sleep(arrivePause)
	}
	o.latency.add(time.Since(killed))
	// The connections from before wait a while until they try again.
	fresh := make([]*clientv3.Client, min(len(b.conns), 10))
	for i := range fresh {
		conn, err := dial(b.endpoints[0])
		if err != nil {
			return err
		}
		defer func() { _ = conn.Close() }()
		fresh[i] = conn
	}
	writes := drive(ctx, workload{clients: b.clients, total: int64(b.watchers),
		request: func(ctx context.Context, worker int, n int64, _ time.Time) error {
			_, err := fresh[worker%len(fresh)].Put(ctx, b.key(b.first+n), "after")
			return err
		}})
	return writes.first
}

// listens tells whether somebody takes connections: gRPC would wait a second after each one that is refused.
func listens(endpoint string) bool {
	conn, err := net.Dial("tcp", endpoint)
	if err == nil {
		err = conn.Close()
	}
	return err == nil
}
