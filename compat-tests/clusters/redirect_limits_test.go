// When a member must not redirect.
package clusters

import (
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	. "etched.local/compat-tests/harness"
)

//test:timed
func TestADistantMemberRedirectsOnlyWhileItIsCutOff(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members, relays := behindRelays(t, threeEtched, 150*time.Millisecond, redirectClients)
	far, single := members[2], client(t, members[2])
	// Calls wait at the member without a gap, for longer than any limit of an impairment.
	for range 8 {
		put(t, single, "k", "v")
		get(t, single, "k", "v")
	}
	require.False(t, hasRefused(far, "Put") || hasRefused(far, "Range"))

	isolate(relays, far, id(t, far))
	awaitImpairment(t, far, "no_leader")
	writesPass(t, clientOfAll(t, members), far)
}

//test:timed
func TestACallWithoutADeadlineWaitsForALateQuorum(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, threeEtched).Members
	for _, s := range members {
		s.Stop(t)
	}
	members[0].Launch(t)
	awaitImpairment(t, members[0], "unpublished")
	// With the default of 100 attempts, a wrong server would fail only after 13 s.
	c, err := clientv3.New(clientv3.Config{Endpoints: []string{members[0].Client}, MaxUnaryRetries: 25, Logger: zap.NewNop()})
	require.NoError(t, err)
	defer c.Close()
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

//test:timed
func TestAShortPauseOfTheDiskEndsNoQuietWatch(t *testing.T) {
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
