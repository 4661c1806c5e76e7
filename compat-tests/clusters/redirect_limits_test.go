// When a member must not redirect.
package clusters

import (
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	. "etched.local/compat-tests/support/harness"
)

//test:timed
func TestHighLatencyMemberRedirectsOnlyWhilePartitioned(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members, relays := behindRelays(t, threeEtched, 150*time.Millisecond, redirectClients)
	distant, single := members[2], client(t, members[2])
	// Calls wait at the member without a gap, for longer than any limit of an impairment.
	for range 8 {
		put(t, single, "k", "v")
		get(t, single, "k", "v")
	}
	require.False(t, hasRefused(distant, "Put") || hasRefused(distant, "Range"))

	isolate(relays, distant, id(t, distant))
	awaitImpairment(t, distant, "no_leader")
	requireRedirectedWrites(t, ClientOf(t, members...), distant)
}

//test:timed
func TestRequestWithoutDeadlineWaitsForQuorum(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, threeEtched).Members
	for _, s := range members {
		s.Stop(t)
	}
	members[0].Launch(t)
	awaitImpairment(t, members[0], "unpublished")
	// With the default of 100 attempts, a wrong server would fail only after 13 s.
	c := NewClient(t, clientv3.Config{Endpoints: []string{members[0].Client}, MaxUnaryRetries: 25})
	written := make(chan error, 1)
	go func() {
		_, err := c.Put(t.Context(), "k", "v")
		written <- err
	}()
	require.Never(t, func() bool { return len(written) > 0 }, 5*time.Second, 100*time.Millisecond)
	members[1].Launch(t)
	Eventually(t, "the response", func() bool { return len(written) > 0 })
	require.NoError(t, <-written)
}

// nextResponse returns the next response of a watch, which must not be an error.
func nextResponse(t *testing.T, watch clientv3.WatchChan) *clientv3.WatchResponse {
	t.Helper()
	select {
	case response, isOpen := <-watch:
		require.True(t, isOpen)
		require.NoError(t, response.Err())
		return &response
	case <-time.After(time.Minute):
		t.Fatal("the watch is silent")
		return nil
	}
}

func TestFullPeerOutageDoesNotEndIdleWatches(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members, relays := behindRelays(t, threeEtched, 0, redirectClients)
	writer := client(t, members[0])
	watch := func(c *clientv3.Client, options ...clientv3.OpOption) clientv3.WatchChan {
		events := c.Watch(t.Context(), "quiet", append(options, clientv3.WithCreatedNotify())...)
		require.True(t, nextResponse(t, events).Created)
		return events
	}
	// The watchers of one client share a stream.
	mixed := client(t, members[0])
	staying := []clientv3.WatchChan{watch(client(t, members[0])), watch(mixed), watch(mixed, clientv3.WithProgressNotify())}
	moving := watch(client(t, members[0]), clientv3.WithProgressNotify())
	// A client that waits for a lock has a quiet watch on the holder's key.
	mutex := func() *concurrency.Mutex {
		session, err := concurrency.NewSession(client(t, members[0]), concurrency.WithTTL(600))
		require.NoError(t, err)
		return concurrency.NewMutex(session, "lock")
	}
	holder := mutex()
	waiter := mutex()
	require.NoError(t, holder.Lock(soon(t)))
	watchers := func() float64 { return Metric(t, members[0], "etcd_debugging_mvcc_watcher_total") }
	before := watchers()
	locked := make(chan error, 1)
	go func() { locked <- waiter.Lock(t.Context()) }()
	Eventually(t, "a waiting lock", func() bool { return watchers() > before })
	// A watch that resumed at its creation would now ask for a compacted revision.
	for range 3 {
		put(t, writer, "k", "v")
	}
	latest, err := writer.Get(soon(t), "k")
	require.NoError(t, err)
	_, err = writer.Compact(soon(t), latest.Header.Revision)
	require.NoError(t, err)

	for _, relay := range relays {
		relay.Stop()
	}
	progress := nextResponse(t, moving)
	require.True(t, progress.IsProgressNotify())
	require.Equal(t, latest.Header.Revision, progress.Header.Revision)
	Eventually(t, "a moved watch", func() bool { return hasRefused(members[0], "Watch") })
	for _, relay := range relays {
		relay.Start(t)
	}
	put(t, writer, "quiet", "v")
	for _, events := range append(staying, moving) {
		require.NotEmpty(t, nextResponse(t, events).Events)
	}
	require.Empty(t, locked, "the lock still has its holder")
	require.NoError(t, holder.Unlock(soon(t)))
	Eventually(t, "the next holder", func() bool { return len(locked) == 1 })
	require.NoError(t, <-locked)
}

//test:timed
func TestShortDiskStallDoesNotEndIdleWatches(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, threeEtched, redirectClients).Members
	first := leader(t, members)
	slow, writer := without(members, first)[0], client(t, first)
	events := client(t, slow).Watch(t.Context(), "quiet", clientv3.WithCreatedNotify())
	<-events
	// A watch that is opened again would now ask for a compacted revision.
	for range 3 {
		put(t, writer, "k", "v")
	}
	_, err := writer.Compact(soon(t), 4)
	require.NoError(t, err)

	resume := sync.OnceFunc(hang(t, slow, "log"))
	defer resume()
	put(t, writer, "k", "v")
	awaitImpairment(t, slow, "behind")
	resume()
	put(t, writer, "quiet", "v")
	response := <-events
	require.NotEmpty(t, response.Events, response.Err())
}
