package main

import (
	"context"
	"errors"
	"io"
	"net/http"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// How often runOverwrite writes as much as all keys have.
const overwriteRounds = 5

func (b *bench) fileBytes(ctx context.Context) (float64, error) {
	status, err := b.conns[0].Status(ctx, b.endpoint)
	if err != nil {
		return 0, err
	}
	return float64(status.DbSize), nil
}

// runOverwrite overwrites random groups of keys in rounds, each with a compaction to the end of the round before. It
// reports the largest size of the store's file after a round.
func runOverwrite(ctx context.Context, b *bench) error {
	values, batch := b.values(), int64(b.batch)
	for round := range int64(overwriteRounds) {
		before, err := b.revisionNow(ctx)
		if err != nil {
			return err
		}
		write := func(ctx context.Context, worker int, n int64, _ time.Time) error {
			first := int64(b.mixed(round*b.keys+n) % uint64(b.keys))
			var puts []clientv3.Op
			for i := range batch {
				puts = append(puts, clientv3.OpPut(b.key((first+i)%b.keys), string(values.next(worker, b.valueSize))))
			}
			_, err := b.conn(worker).Txn(ctx).Then(puts...).Commit()
			return err
		}
		if err := drive(ctx, workload{clients: b.clients, total: b.keys / batch, request: write}).first; err != nil {
			return err
		}
		if _, err := b.conns[0].Compact(ctx, before, clientv3.WithCompactPhysical()); err != nil {
			return err
		}
		size, err := b.fileBytes(ctx)
		if err != nil {
			return err
		}
		b.report.Values["file, bytes"] = max(size, b.report.Values["file, bytes"])
	}
	return nil
}

// runQuota writes new keys until the quota refuses them, then deletes and compacts them all. For -seconds it waits
// until a write works and until the file has a tenth of its size. What does not happen is not reported.
func runQuota(ctx context.Context, b *bench) error {
	values := b.values()
	writeCtx, stop := context.WithCancel(ctx)
	defer stop()
	fill := workload{clients: b.clients, total: b.keys, stop: writeCtx.Done()}
	fill.request = func(ctx context.Context, worker int, n int64, _ time.Time) error {
		_, err := b.conn(worker).Put(ctx, b.key(n), string(values.next(worker, b.valueSize)))
		if err != nil {
			stop()
		}
		return err
	}
	if err := drive(ctx, fill).first; !errors.Is(err, rpctypes.ErrNoSpace) {
		return errors.Join(errors.New("the quota was not reached"), err)
	}
	// Both servers write their files a little later.
	time.Sleep(time.Second)
	fullBytes, err := b.fileBytes(ctx)
	if err != nil {
		return err
	}
	b.report.Values["file, bytes"] = fullBytes
	deleted, err := b.conns[0].Delete(ctx, b.prefix, clientv3.WithPrefix())
	if err != nil {
		return err
	}
	start := time.Now()
	if _, err := b.conns[0].Compact(ctx, deleted.Header.Revision); err != nil {
		return err
	}
	conditions := map[string]func() bool{
		"seconds until a write works": func() bool {
			_, err := b.conns[0].Put(ctx, b.prefix, "")
			return err == nil
		},
		"seconds until the file is small": func() bool {
			size, err := b.fileBytes(ctx)
			return err == nil && size < fullBytes/10
		},
	}
	for len(conditions) > 0 && time.Since(start).Seconds() < b.seconds {
		for name, isMet := range conditions {
			if isMet() {
				b.report.Values[name] = time.Since(start).Seconds()
				delete(conditions, name)
			}
		}
		time.Sleep(100 * time.Millisecond)
	}
	return nil
}

// runShrink deletes and compacts all keys after the first -keys. It offers Puts before that, and again from the moment
// at which the server begins to defragment by itself.
func runShrink(ctx context.Context, b *bench) error {
	puts := b.workload(b.puts())
	puts.total, puts.seconds = 0, b.seconds
	if err := b.measured(ctx, "before", puts); err != nil {
		return err
	}
	deleted, err := b.conns[0].Delete(ctx, b.key(b.keys), clientv3.WithRange(b.end()))
	if err != nil {
		return err
	}
	if _, err := b.conns[0].Compact(ctx, deleted.Header.Revision); err != nil {
		return err
	}
	if err := b.waitForMetric(ctx, "etcd_disk_defrag_inflight 1"); err != nil {
		return err
	}
	b.seconds = 0
	return b.beside(ctx, "during", puts, func() error { return b.waitForMetric(ctx, "etcd_disk_defrag_inflight 0") })
}

// waitForMetric waits until the server's metrics have this line.
func (b *bench) waitForMetric(ctx context.Context, line string) error {
	for ctx.Err() == nil {
		response, err := http.Get("http://" + b.endpoint + "/metrics")
		if err != nil {
			return err
		}
		text, err := io.ReadAll(response.Body)
		if err := errors.Join(err, response.Body.Close()); err != nil {
			return err
		}
		if strings.Contains(string(text), "\n"+line+"\n") {
			return nil
		}
		time.Sleep(100 * time.Millisecond)
	}
	return ctx.Err()
}

// runLearner adds a learner with the URL of -peer. A new cluster refuses that in its first seconds.
func runLearner(ctx context.Context, b *bench) error {
	for {
		_, err := b.conns[0].MemberAddAsLearner(ctx, []string{b.peer})
		if !errors.Is(err, rpctypes.ErrUnhealthy) {
			return err
		}
		time.Sleep(100 * time.Millisecond)
	}
}

// runJoined waits until a new member has all keys, and meanwhile writes ten times a second at the endpoint of -peer. An
// etcd that has got a snapshot does not begin to serve until it has applied another entry.
func runJoined(ctx context.Context, b *bench) error {
	writer, err := dial(b.peer)
	if err != nil {
		return err
	}
	defer func() { _ = writer.Close() }()
	writeCtx, stop := context.WithCancel(ctx)
	defer stop()
	go func() {
		for writeCtx.Err() == nil {
			// If the writes fail, the member does not arrive.
			_, _ = writer.Put(writeCtx, "/joined", "")
			time.Sleep(100 * time.Millisecond)
		}
	}()
	return runArrive(ctx, b)
}
