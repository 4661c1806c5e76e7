package main

// The watch cache of an apiserver, reduced to its revision. A consistent read waits until the cache has reached the
// store's revision, and requests progress notifications meanwhile.

import (
	"context"
	"fmt"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// watchCache follows the watch of one resource at one member.
type watchCache struct {
	requestProgress func() error

	mu       sync.Mutex
	revision int64
	// advanced is closed and replaced when the revision rises.
	advanced    chan struct{}
	lastRequest time.Time
}

// cacheOf attaches a cache to a stream, whose watcher starts after this revision.
func cacheOf(s *stream, revision int64) *watchCache {
	request := &pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{}}
	cache := newWatchCache(revision, func() error { return s.calls.SendMsg(request) })
	s.onRevision = cache.advance
	return cache
}

func newWatchCache(revision int64, requestProgress func() error) *watchCache {
	return &watchCache{requestProgress: requestProgress, revision: revision, advanced: make(chan struct{})}
}

func (c *watchCache) advance(revision int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if revision > c.revision {
		c.revision = revision
		close(c.advanced)
		c.advanced = make(chan struct{})
	}
}

// await returns when the cache has reached the revision.
func (c *watchCache) await(ctx context.Context, revision int64) error {
	ctx, cancel := context.WithTimeout(ctx, eventsLate)
	defer cancel()
	for {
		advanced, nextRequest, err := c.poll(revision, time.Now())
		if advanced == nil || err != nil {
			return err
		}
		select {
		case <-advanced:
		case <-time.After(time.Until(nextRequest)):
		case <-ctx.Done():
			return fmt.Errorf("a watch has not reached revision %d: %w", revision, ctx.Err())
		}
	}
}

// poll returns no channel if the cache has reached the revision. Otherwise it requests progress, unless any reader has
// done so within askEvery. The lock also keeps readers from sending on the stream concurrently.
func (c *watchCache) poll(revision int64, now time.Time) (advanced <-chan struct{}, nextRequest time.Time, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.revision >= revision {
		return nil, time.Time{}, nil
	}
	if now.Sub(c.lastRequest) >= askEvery {
		c.lastRequest = now
		err = c.requestProgress()
	}
	return c.advanced, c.lastRequest.Add(askEvery), err
}
