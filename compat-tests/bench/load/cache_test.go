package main

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestCachedReadRequestsProgressAtMostOncePerInterval(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var cache *watchCache
		var storeRevision int64
		requests := 0
		cache = newWatchCache(1, func() error {
			requests++
			go cache.advance(storeRevision)
			return nil
		})
		for _, read := range []struct {
			revision int64
			wait     time.Duration
			requests int
		}{{1, 0, 0}, {2, 0, 1}, {2, 0, 1}, {3, askEvery, 2}} {
			storeRevision = read.revision
			start := time.Now()
			require.NoError(t, cache.await(t.Context(), read.revision))
			require.Equal(t, read.wait, time.Since(start))
			require.Equal(t, read.requests, requests)
		}
	})
}

func TestCachedReadFailsIfWatchLags(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cache := newWatchCache(1, func() error { return nil })
		require.ErrorContains(t, cache.await(t.Context(), 2), "has not reached revision 2")
	})
}
