package main

import (
	"context"
	"errors"
	"strconv"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/client/v3/concurrency"
	lockpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
)

// How long a session outlives its client.
const sessionSeconds = 60

// take waits for a client's turn, and gives what ends it.
type take func(ctx context.Context, session *concurrency.Session, worker int) (leave func() error, err error)

// runLock has each client take the same lock once, by the service of the server.
func runLock(ctx context.Context, b *bench) error {
	return b.inTurn(ctx, "lock", func(ctx context.Context, s *concurrency.Session, _ int) (func() error, error) {
		service := lockpb.NewLockClient(s.Client().ActiveConnection())
		lock, err := service.Lock(ctx, &lockpb.LockRequest{Name: []byte("lock"), Lease: int64(s.Lease())})
		return func() error {
			_, err := service.Unlock(ctx, &lockpb.UnlockRequest{Key: lock.Key})
			return err
		}, err
	})
}

// runElection has each client stand for the same election, by etcd's Go library, and resign when it is elected.
func runElection(ctx context.Context, b *bench) error {
	return b.inTurn(ctx, "election", func(ctx context.Context, s *concurrency.Session, worker int) (func() error, error) {
		election := concurrency.NewElection(s, "election")
		err := election.Campaign(ctx, strconv.Itoa(worker))
		return func() error { return election.Resign(ctx) }, err
	})
}

// inTurn has all clients want the same, which only one of them may have at a time. Latency is from when one gives it
// back to when the next one has it.
func (b *bench) inTurn(ctx context.Context, name string, wait take) error {
	sessions := make([]*concurrency.Session, b.clients)
	each := func(request func(worker int64) error) *outcome {
		return drive(ctx, workload{clients: b.clients, total: int64(b.clients),
			request: func(_ context.Context, _ int, n int64, _ time.Time) error { return request(n) }})
	}
	opened := each(func(n int64) (err error) {
		sessions[n], err = concurrency.NewSession(b.conn(int(n)), concurrency.WithTTL(sessionSeconds))
		return err
	})
	if opened.errors > 0 {
		return opened.first
	}
	var taken atomic.Bool
	var gaps histogram
	err := b.measure(name, func() *outcome {
		left := time.Now()
		o := each(func(n int64) error {
			leave, err := wait(ctx, sessions[n], int(n))
			if err != nil {
				return err
			}
			if taken.Swap(true) {
				return errors.New("two clients have their turn at the same time")
			}
			gaps.add(time.Since(left))
			left = time.Now()
			taken.Store(false)
			return leave()
		})
		o.latency = gaps
		return o
	})
	closed := each(func(n int64) error { return sessions[n].Close() })
	return errors.Join(err, closed.first)
}
