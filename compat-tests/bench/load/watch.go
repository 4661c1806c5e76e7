package main

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
)

// How long after the last write an event may still come.
const eventsLate = 30 * time.Second

// stream is one Watch stream; clientv3 would put all watchers of a connection on one.
type stream struct {
	calls   grpc.ClientStream
	message message
	latency histogram
	// onRevision, if set, gets the revision that the watcher has reached after each message of follow.
	onRevision func(int64)
}

// openStreams begins the streams, spread over the connections.
func (b *bench) openStreams(ctx context.Context) ([]*stream, error) {
	opened := make([]*stream, b.streams)
	for i := range opened {
		calls, err := b.conn(i).ActiveConnection().NewStream(ctx, &pb.Watch_ServiceDesc.Streams[0],
			pb.Watch_Watch_FullMethodName, asTheyCome()...)
		if err != nil {
			return nil, err
		}
		opened[i] = &stream{calls: calls}
	}
	return opened, nil
}

func (s *stream) ask(create *pb.WatchCreateRequest) error {
	return s.calls.SendMsg(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}})
}

// receive waits for a message and hands its events over.
func (s *stream) receive(each func(event) error) error {
	if err := s.calls.RecvMsg(&s.message.raw); err != nil {
		return err
	}
	if err := s.message.read(each); err != nil {
		return err
	}
	if s.message.canceled {
		return fmt.Errorf("a watcher was cancelled: %s", s.message.reason)
	}
	return nil
}

// created waits until that many watchers of the stream are there.
func (s *stream) created(watchers int) error {
	for range watchers {
		early := func(e event) error { return fmt.Errorf("an event of revision %d before its watcher", e.revision) }
		if err := s.receive(early); err != nil {
			return err
		}
		if !s.message.created {
			return errors.New("a watcher was not created")
		}
	}
	return nil
}

// watched is the key of a watcher: one for all, or its own.
func (b *bench) watched(watcher int) *pb.WatchCreateRequest {
	key := b.key(b.first)
	if b.distinct {
		key = b.key(b.first + int64(watcher))
	}
	return &pb.WatchCreateRequest{Key: []byte(key)}
}

// watchAll creates the watchers, number i on the stream i modulo the streams.
func (b *bench) watchAll(ctx context.Context, create func(watcher int) *pb.WatchCreateRequest) ([]*stream, error) {
	streams, err := b.openStreams(ctx)
	if err != nil {
		return nil, err
	}
	failed := make(chan error, len(streams))
	for at, s := range streams {
		go func() {
			count := 0
			for i := at; i < b.watchers; i += len(streams) {
				if err := s.ask(create(i)); err != nil {
					failed <- err
					return
				}
				count++
			}
			failed <- s.created(count)
		}()
	}
	for range streams {
		if err := <-failed; err != nil {
			return nil, err
		}
	}
	return streams, nil
}

// stamped puts write when they were due into their value, for the receiver of the event.
func (b *bench) stamped(key func(n int64) string, began time.Time) request {
	values := b.values()
	return func(ctx context.Context, worker int, n int64, due time.Time) error {
		value := values.next(worker, b.valueSize)
		binary.LittleEndian.PutUint64(value, uint64(due.Sub(began)))
		_, err := b.conn(worker).Put(ctx, key(n), string(value))
		return err
	}
}

// runWatch has writers, and watchers of one key, or of a key each. Latency is from when the
// write was due to when the event was received.
func runWatch(ctx context.Context, b *bench) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	streams, err := b.watchAll(ctx, b.watched)
	if err != nil {
		return err
	}
	heard := listen(streams)
	each, key := int64(b.watchers), func(int64) string { return b.key(b.first) }
	if b.distinct {
		each, key = 1, func(n int64) string { return b.key(b.first + int64(b.mixed(n)%uint64(b.watchers))) }
	}
	w := b.workload(b.stamped(key, heard.began))
	return b.measure("events", func() *outcome {
		stop := b.compactWhile(ctx)
		puts := drive(ctx, w)
		sum := &outcome{errors: puts.errors, first: puts.first}
		if err := stop(); err != nil {
			sum.failed(err)
		}
		b.report.Values["puts"] = float64(puts.operations)
		heard.all(ctx, puts.operations*each, sum)
		return sum
	})
}

// audience is streams whose events are received as they come.
type audience struct {
	streams  []*stream
	began    time.Time
	received atomic.Int64
	ended    chan error
}

func listen(streams []*stream) *audience {
	a := &audience{streams: streams, began: time.Now(), ended: make(chan error, len(streams))}
	for _, s := range streams {
		go func() { a.ended <- s.follow(a.began, &a.received) }()
	}
	return a
}

// follow takes what the stream sends, to its end, which is an error of its own. An event without a value is a deletion.
func (s *stream) follow(began time.Time, received *atomic.Int64) error {
	for {
		var events, reached int64
		err := s.receive(func(e event) error {
			reached = e.revision
			if len(e.value) > 0 {
				s.latency.add(time.Since(began) - time.Duration(binary.LittleEndian.Uint64(e.value)))
			}
			events++
			return nil
		})
		if err == nil && events == 0 { // a progress notification
			reached, err = revisionOf(s.message.bytes)
		}
		if err != nil {
			return err
		}
		if s.onRevision != nil {
			s.onRevision(reached)
		}
		received.Add(events)
	}
}

// all waits until all events are there, and adds them to the outcome; a stream that ends earlier is an error.
func (a *audience) all(ctx context.Context, wanted int64, o *outcome) {
	err := a.await(ctx, wanted)
	o.operations = a.received.Load()
	if missing := max(wanted-o.operations, o.operations-wanted); missing > 0 {
		o.lost(missing, fmt.Errorf("%d events, but %d were to come: %w", o.operations, wanted, err))
	}
	for _, s := range a.streams {
		o.latency.merge(&s.latency)
	}
}

func (a *audience) await(ctx context.Context, wanted int64) error {
	late := time.NewTimer(eventsLate)
	defer late.Stop()
	look := time.NewTicker(time.Millisecond)
	defer look.Stop()
	for a.received.Load() < wanted {
		select {
		case err := <-a.ended:
			return fmt.Errorf("a stream ended: %w", err)
		case <-late.C:
			return errors.New("no more came")
		case <-ctx.Done():
			return ctx.Err()
		case <-look.C:
		}
	}
	return nil
}

// runResume offers writes at a rate, first alone, then while watchers that are a history behind catch
// up with all of it.
func runResume(ctx context.Context, b *bench) error {
	before := b.workload(b.puts())
	before.total, before.seconds = 0, b.seconds
	if err := b.measured(ctx, "before", before); err != nil {
		return err
	}
	return b.beside(ctx, "during", before, func() error {
		began := time.Now()
		events, err := b.catchUp(ctx)
		b.report.Values["seconds until all caught up"] = time.Since(began).Seconds()
		b.report.Values["events"] = float64(events)
		return err
	})
}

// catchUp begins the watchers, one on a stream, and waits until each has seen the revision that was
// the newest when they began. They are then cancelled; what they had in plenty is not looked at.
func (b *bench) catchUp(ctx context.Context) (int64, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	now, err := b.conns[0].Get(ctx, b.key(b.first))
	if err != nil {
		return 0, err
	}
	last := now.Header.Revision
	from := last - b.history + 1
	b.streams = b.watchers
	streams, err := b.openStreams(ctx)
	if err != nil {
		return 0, err
	}
	done := make(chan error, len(streams))
	for _, s := range streams {
		go func() {
			create := &pb.WatchCreateRequest{
				Key: []byte(b.prefix), RangeEnd: []byte(b.end()), StartRevision: from,
			}
			err := s.ask(create)
			if err == nil {
				err = s.created(1)
			}
			if err == nil {
				err = s.reach(from, last)
			}
			done <- err
		}()
	}
	for range streams {
		if err := <-done; err != nil {
			return 0, err
		}
	}
	return b.history * int64(len(streams)), nil
}

// reach takes events up to a revision. Each put made one, so none may be missing and none come twice.
func (s *stream) reach(next, last int64) error {
	for next <= last {
		err := s.receive(func(e event) error {
			if e.revision != next {
				return fmt.Errorf("the event of revision %d came, not that of %d", e.revision, next)
			}
			next++
			return nil
		})
		if err != nil {
			return err
		}
	}
	return nil
}
