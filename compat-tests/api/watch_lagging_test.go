package api

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	. "etched.local/compat-tests/support/harness"
)

func TestSlowResumedWatcherSurvivesCompaction(t *testing.T) {
	OnBoth(t, func(c *Case) {
		const lastRevision = 101
		for range lastRevision - 1 {
			c.Put("k", string(make([]byte, 80_000)))
		}
		// With a fixed window, the client's library buffers almost nothing.
		conn := c.Server.Dial(c, grpc.WithStaticStreamWindowSize(1<<16))
		stream, err := pb.NewWatchClient(conn).Watch(c.Context())
		require.NoError(c, err)
		for _, create := range []*pb.WatchCreateRequest{WatchKey("neighbour"), {Key: []byte("k"), StartRevision: 2}} {
			require.NoError(c, stream.Send(CreateRequest(create)))
			_, err = stream.Recv()
			require.NoError(c, err)
		}
		c.Eventually("the server has read the history", func() bool {
			return Metric(c, c.Server, "etcd_debugging_mvcc_slow_watcher_total") == 0
		})
		Call(c, c.KV.Compact, &pb.CompactionRequest{Revision: lastRevision})
		for next := int64(2); next <= lastRevision; {
			response, err := stream.Recv()
			require.NoError(c, err)
			require.False(c, response.Canceled, "before revision %d", next)
			for _, event := range response.Events {
				require.Equal(c, next, event.Kv.ModRevision)
				next++
			}
		}
	})
}

func TestRepeatedCompactedWatchesAreThrottled(t *testing.T) {
	OnBoth(t, func(c *Case) {
		c.Put("k", "1")
		Call(c, c.KV.Compact, &pb.CompactionRequest{Revision: c.Put("k", "2").Header.Revision})
		start := time.Now()
		for range 10 {
			s := c.OpenWatch()
			s.Create("created", &pb.WatchCreateRequest{Key: []byte("k"), StartRevision: 2})
			s.HalfClose()
			require.EqualValues(c, 3, s.Next("canceled").CompactRevision)
			s.End()
		}
		// Both servers answer ten times a second. A busy machine only makes them slower.
		require.Greater(c, time.Since(start), 700*time.Millisecond)
	})
}
