package main

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/encoding/protowire"
)

// askEvery is how often an apiserver asks for progress while one of its reads waits for its cache.
const askEvery = 100 * time.Millisecond

// Fields of WatchResponse and ResponseHeader.
const (
	responseHeader = 1
	headerRevision = 3
)

// question is a request for progress. It is answered by a notification that is not older than the writes that were
// acknowledged when it was asked: only then can an apiserver answer a read from its cache.
type question struct {
	at       time.Time
	revision int64
}

// follower is a stream with one watcher, which asks for progress.
type follower struct {
	*stream
	mu      sync.Mutex
	waiting []question
}

// runProgress has writers, and streams that ask for progress: first with watchers of what is written, then with
// watchers of a prefix without keys. Latency is from a request for progress to its answer.
func runProgress(ctx context.Context, b *bench) error {
	return errors.Join(b.progress(ctx, "busy", b.prefix), b.progress(ctx, "idle", "without keys"))
}

func (b *bench) progress(ctx context.Context, name, prefix string) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	b.watchers = b.streams
	streams, err := b.watchAll(ctx, func(int) *pb.WatchCreateRequest {
		return &pb.WatchCreateRequest{Key: []byte(prefix), RangeEnd: []byte(clientv3.GetPrefixRangeEnd(prefix))}
	})
	if err != nil {
		return err
	}
	return b.measure(name, func() *outcome {
		var newest atomic.Int64
		over := make(chan struct{})
		ended := make(chan error, 2*len(streams))
		followers := make([]*follower, len(streams))
		for i, s := range streams {
			f := &follower{stream: s}
			followers[i] = f
			go func() { ended <- f.listen() }()
			go func() { ended <- f.ask(&newest, over, askEvery*time.Duration(i)/time.Duration(len(streams))) }()
		}
		puts := drive(ctx, b.workload(b.counted(&newest)))
		b.report.Values["puts of "+name] = float64(puts.operations)
		close(over)
		sum := &outcome{errors: puts.errors, first: puts.first}
		for range streams {
			if err := <-ended; err != nil {
				sum.failed(err)
			}
		}
		for _, f := range followers {
			f.mu.Lock()
			sum.latency.merge(&f.latency)
			f.mu.Unlock()
		}
		sum.operations = int64(sum.latency.total)
		return sum
	})
}

// counted overwrites random keys and keeps the newest revision that was acknowledged.
func (b *bench) counted(newest *atomic.Int64) request {
	values := b.values()
	return func(ctx context.Context, worker int, n int64, _ time.Time) error {
		answer, err := b.conn(worker).Put(ctx, b.randomKey(n), string(values.next(worker, b.valueSize)))
		if err != nil {
			return err
		}
		for {
			known := newest.Load()
			if answer.Header.Revision <= known || newest.CompareAndSwap(known, answer.Header.Revision) {
				return nil
			}
		}
	}
}

// ask asks until the load is over and all questions are answered. etcd gives no answer while a watcher of the stream is
// behind; then the answer to a later question counts.
func (f *follower) ask(newest *atomic.Int64, over <-chan struct{}, after time.Duration) error {
	time.Sleep(after)
	every := time.NewTicker(askEvery)
	defer every.Stop()
	var late <-chan time.Time
	for {
		select {
		case <-over:
			over, late = nil, time.After(eventsLate)
		case <-late:
			return errors.New("a request for progress was not answered")
		case <-every.C:
			if over != nil {
				f.add(question{time.Now(), newest.Load()})
			} else if f.isAnswered() {
				return nil
			}
			err := f.calls.SendMsg(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{}})
			if err != nil {
				return err
			}
		}
	}
}

func (f *follower) add(q question) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.waiting = append(f.waiting, q)
}

func (f *follower) isAnswered() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return len(f.waiting) == 0
}

// listen takes events and notifications until the stream ends.
func (f *follower) listen() error {
	for {
		events := 0
		err := f.receive(func(event) error {
			events++
			return nil
		})
		if err != nil {
			return fmt.Errorf("a stream ended: %w", err)
		}
		if events > 0 {
			continue
		}
		revision, err := revisionOf(f.message.bytes)
		if err != nil {
			return err
		}
		f.answer(revision)
	}
}

func (f *follower) answer(revision int64) {
	now := time.Now()
	f.mu.Lock()
	defer f.mu.Unlock()
	for len(f.waiting) > 0 && f.waiting[0].revision <= revision {
		f.latency.add(now.Sub(f.waiting[0].at))
		f.waiting = f.waiting[1:]
	}
}

// revisionOf is the revision in the header of a WatchResponse.
func revisionOf(response []byte) (int64, error) {
	var revision int64
	err := fields(response, func(number protowire.Number, _ uint64, header []byte) error {
		if number != responseHeader {
			return nil
		}
		return fields(header, func(number protowire.Number, scalar uint64, _ []byte) error {
			if number == headerRevision {
				revision = int64(scalar)
			}
			return nil
		})
	})
	return revision, err
}
