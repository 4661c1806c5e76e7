package main

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// keeper is one client whose library renews its leases.
type keeper struct {
	client *clientv3.Client
	over   chan struct{}
	leases sync.WaitGroup
	lost   atomic.Int64
}

// runHold grants leases to one client, each of which is renewed from then on, and counts those that the client gives up
// because no answer came in time. The work is done when each lease has been renewed once. Then they are held for longer
// than a lease lives by itself. Latency is that of the grant and the first renewal.
func runHold(ctx context.Context, b *bench) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	k := &keeper{client: b.conns[0], over: make(chan struct{})}
	return b.measure("hold", func() *outcome {
		began := time.Now()
		first := make(chan time.Duration, b.total)
		o := drive(ctx, workload{clients: b.clients, total: b.total,
			request: func(_ context.Context, _ int, _ int64, due time.Time) error {
				lease, err := k.client.Grant(ctx, b.ttl)
				if err == nil {
					k.leases.Go(func() { k.hold(ctx, lease.ID, func() { first <- time.Since(due) }) })
				}
				return err
			}})
		o.latency = histogram{}
		for range o.operations {
			o.latency.add(<-first)
		}
		o.took = time.Since(began)
		time.Sleep(time.Duration(b.ttl+1) * time.Second)
		close(k.over)
		k.leases.Wait()
		if count := k.lost.Load(); count > 0 {
			o.lost(count, errors.New("leases that their client has given up"))
		}
		return o
	})
}

// hold has a lease renewed until all is over, and tells when that has been done, or has failed, for the first time.
func (k *keeper) hold(ctx context.Context, lease clientv3.LeaseID, tell func()) {
	answers, err := k.client.KeepAlive(ctx, lease)
	open := err == nil
	if open {
		_, open = <-answers
	}
	tell()
	for open {
		select {
		case _, open = <-answers:
		case <-k.over:
			return
		}
	}
	k.lost.Add(1)
}
