package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/connectivity"
)

// How long all connections rest.
const restFor = time.Second

// So many readers each read all keys so many times, beside small requests.
const (
	largeReaders = 4
	largeReads   = 3
)

// onEach has each connection read a key, all at the same time.
func (b *bench) onEach(ctx context.Context) *outcome {
	return drive(ctx, workload{clients: len(b.conns), total: int64(len(b.conns)),
		request: func(ctx context.Context, _ int, n int64, _ time.Time) error {
			_, err := b.conns[n].Get(ctx, b.key(b.first))
			return err
		}})
}

// runConnect opens all connections at once, lets them rest, and uses each again: it must not have been closed.
func runConnect(ctx context.Context, b *bench) error {
	return b.measure("connect", func() *outcome {
		began := time.Now()
		o := b.onEach(ctx)
		time.Sleep(restFor)
		for _, conn := range b.conns {
			if state := conn.ActiveConnection().GetState(); state != connectivity.Ready {
				o.failed(fmt.Errorf("a connection that rested is %v", state))
			}
		}
		o.merge(b.onEach(ctx))
		o.took = time.Since(began) - restFor
		return o
	})
}

// runMixed has clients read keys, overwrite them, and overwrite them by transactions.
func runMixed(ctx context.Context, b *bench) error {
	if connected := b.onEach(ctx); connected.errors > 0 {
		return fmt.Errorf("%d connections failed: %w", connected.errors, connected.first)
	}
	values := b.values()
	return b.measured(ctx, "mixed", b.workload(func(ctx context.Context, worker int, n int64, _ time.Time) error {
		key, conn := b.randomKey(n), b.conn(worker)
		if n%2 == 0 {
			return readOne(ctx, conn, key)
		}
		put := clientv3.OpPut(key, string(values.next(worker, b.valueSize)))
		if n%4 == 1 {
			_, err := conn.Do(ctx, put)
			return err
		}
		answer, err := conn.Txn(ctx).If(clientv3.Compare(clientv3.Version(key), ">", 0)).Then(put).Commit()
		if err == nil && !answer.Succeeded {
			return fmt.Errorf("%s is not there", key)
		}
		return err
	}))
}

func readOne(ctx context.Context, conn *clientv3.Client, key string) error {
	answer, err := conn.Get(ctx, key)
	if err == nil && len(answer.Kvs) != 1 {
		return fmt.Errorf("%s has %d values", key, len(answer.Kvs))
	}
	return err
}

// runBeside reads single keys while a few clients read all of them. Latencies are those of the single keys.
func runBeside(ctx context.Context, b *bench) error {
	large := workload{clients: largeReaders, total: largeReaders * largeReads,
		request: func(ctx context.Context, worker int, _ int64, _ time.Time) error {
			got, err := countKeys(ctx, b.conn(worker), b.all())
			if err == nil && got != b.keys {
				return fmt.Errorf("%d keys of %d", got, b.keys)
			}
			return err
		}}
	small := b.workload(func(ctx context.Context, worker int, n int64, _ time.Time) error {
		return readOne(ctx, b.conn(worker), b.randomKey(n))
	})
	return b.measure("beside", func() *outcome {
		read := make(chan *outcome, 1)
		go func() { read <- drive(ctx, large) }()
		sum := drive(ctx, small)
		if beside := <-read; beside.errors > 0 {
			sum.lost(beside.errors, errors.Join(errors.New("all keys at once"), beside.first))
		}
		return sum
	})
}
