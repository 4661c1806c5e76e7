package main

import (
	"context"
	"math/rand"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// watched is one response of a watch.
type watched struct {
	Revision int64
	Progress bool    `json:",omitempty"`
	Events   []event `json:",omitempty"`
}

// watch is what one watch was told from its creation until it was cancelled.
type watch struct {
	Member    string
	From      int64
	Responses []watched
	// Compacted is the revision below which there is nothing any more, if it ended by that.
	Compacted int64  `json:",omitempty"`
	Err       string `json:",omitempty"`
}

// last is the revision up to which the watch has said that it told everything.
func (w *watch) last() int64 {
	last := w.From - 1
	for _, one := range w.Responses {
		if one.Progress {
			last = max(last, one.Revision)
		}
		for _, e := range one.Events {
			last = max(last, e.KV.Mod)
		}
	}
	return last
}

// watcher watches all keys by way of one client as long as the round goes, by one watch after the other.
type watcher struct {
	name   string
	client *clientv3.Client
	rng    *rand.Rand

	mu   sync.Mutex
	all  []*watch
	last int64
}

// reached is the last revision that a watch has told of.
func (w *watcher) reached() int64 {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.last
}

func (w *watcher) watches() []*watch {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.all
}

// run goes on from where it was when a watch ends, or from earlier, as a client does that comes again.
func (w *watcher) run(ctx context.Context) {
	for from := int64(1); ctx.Err() == nil; {
		one := &watch{Member: w.name, From: from}
		w.mu.Lock()
		w.all = append(w.all, one)
		w.mu.Unlock()
		w.watch(ctx, one)
		w.mu.Lock()
		from = w.last + 1
		w.mu.Unlock()
		if one.Compacted > 0 {
			from = one.Compacted
			continue
		}
		// Where it was most of the time, from earlier, or where there is nothing yet.
		switch chance := w.rng.Intn(10); {
		case chance < 3:
			from = max(1, from-w.rng.Int63n(40))
		case chance == 3:
			from += w.rng.Int63n(30)
		}
	}
}

// watch ends by itself after a while, most of the time in the middle of much that happens.
func (w *watcher) watch(outer context.Context, one *watch) {
	ctx, cancel := context.WithTimeout(outer, time.Duration(500+w.rng.Intn(6000))*time.Millisecond)
	defer cancel()
	if w.rng.Intn(2) == 0 {
		w.awaitProgress(ctx)
	}
	channel := w.client.Watch(ctx, keysFrom, clientv3.WithRange(keysEnd), clientv3.WithRev(one.From),
		clientv3.WithPrevKV(), clientv3.WithProgressNotify())
	ask := time.NewTicker(time.Duration(20+w.rng.Intn(200)) * time.Millisecond)
	defer ask.Stop()
	for {
		select {
		case <-ask.C:
			// Refused while there is no stream: the next one will do.
			_ = w.client.RequestProgress(ctx)
		case answer, more := <-channel:
			if !more {
				return
			}
			w.take(one, answer)
		}
	}
}

// awaitProgress requests progress for a second watch on the same stream. etched then reports each new revision for a
// while, so the next watch catches up during those notifications.
func (w *watcher) awaitProgress(ctx context.Context) {
	idle := w.client.Watch(ctx, keysFrom+"-idle", clientv3.WithProgressNotify())
	_ = w.client.RequestProgress(ctx)
	// etcd could otherwise send this response after it has created the next watch. A response can also be lost.
	select {
	case <-idle:
	case <-time.After(time.Second):
	}
}

func (w *watcher) take(one *watch, answer clientv3.WatchResponse) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if err := answer.Err(); err != nil {
		one.Err, one.Compacted = err.Error(), answer.CompactRevision
		return
	}
	told := watched{Revision: answer.Header.Revision, Progress: answer.IsProgressNotify()}
	for _, e := range answer.Events {
		told.Events = append(told.Events, eventOf(e))
	}
	one.Responses = append(one.Responses, told)
	// One that began in the future says nothing of what is before it.
	if told.Progress && told.Revision >= one.From {
		w.last = max(w.last, told.Revision)
	}
	for _, e := range told.Events {
		w.last = max(w.last, e.KV.Mod)
	}
}

func eventOf(e *clientv3.Event) event {
	made := event{Delete: e.Type == clientv3.EventTypeDelete, KV: kvOf(e.Kv)}
	if e.PrevKv != nil {
		prev := kvOf(e.PrevKv)
		made.Prev = &prev
	}
	return made
}
