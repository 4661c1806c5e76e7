package api

// One revision can delete far more than fits into memory, if the values compress well.

import (
	"bytes"
	"fmt"
	"io"
	"strings"
	"testing"

	"github.com/gorilla/websocket"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	grpcgzip "google.golang.org/grpc/encoding/gzip"

	. "etched.local/compat-tests/support/harness"
)

const hugeLease = 7

// hugeValues are the values of the keys that largeWatch watches. They all have the lease hugeLease.
type hugeValues struct{ count, size int }

func (hugeValues) key(n int) []byte { return fmt.Appendf(nil, "k%06d", n) }

func (v hugeValues) value(n int) []byte { return bytes.Repeat([]byte{byte(n)}, v.size) }

// put returns the revision that follows the puts.
func (v hugeValues) put(t *testing.T, conn *grpc.ClientConn) (next int64) {
	_, err := pb.NewLeaseClient(conn).LeaseGrant(t.Context(), &pb.LeaseGrantRequest{ID: hugeLease, TTL: 3600})
	require.NoError(t, err)
	for n := range v.count {
		response, err := pb.NewKVClient(conn).Put(t.Context(), &pb.PutRequest{Key: v.key(n), Value: v.value(n), Lease: hugeLease})
		require.NoError(t, err)
		next = response.Header.Revision + 1
	}
	return next
}

// requireDeleted reads the deletions of all keys, each with its previous value.
func (v hugeValues) requireDeleted(t *testing.T, stream pb.Watch_WatchClient) {
	for n := 0; n < v.count; {
		response, err := stream.Recv()
		require.NoError(t, err)
		require.False(t, response.Canceled, response.CancelReason)
		for _, event := range response.Events {
			require.Equal(t, v.key(n), event.Kv.Key)
			require.True(t, bytes.Equal(v.value(n), event.PrevKv.GetValue()), "the value of key %d", n)
			n++
		}
		require.Equal(t, n < v.count, response.Fragment)
	}
}

func watchPrevious(t *testing.T, conn *grpc.ClientConn, start int64, fragment bool, options ...grpc.CallOption) pb.Watch_WatchClient {
	stream, err := pb.NewWatchClient(conn).Watch(t.Context(), options...)
	require.NoError(t, err)
	create := &pb.WatchCreateRequest{Key: []byte("k"), RangeEnd: []byte("l"), PrevKv: true, StartRevision: start, Fragment: fragment}
	require.NoError(t, stream.Send(CreateRequest(create)))
	_, err = stream.Recv()
	require.NoError(t, err)
	return stream
}

func TestPreviousValuesOfALargeRevisionAreNotHeldInMemory(t *testing.T) {
	NeedsEtched(t)
	everything := &pb.DeleteRangeRequest{Key: []byte("k"), RangeEnd: []byte("l")}
	for name, remove := range map[string]func(*testing.T, *grpc.ClientConn) error{
		"lease": func(t *testing.T, conn *grpc.ClientConn) error {
			_, err := pb.NewLeaseClient(conn).LeaseRevoke(t.Context(), &pb.LeaseRevokeRequest{ID: hugeLease})
			return err
		},
		"txn": func(t *testing.T, conn *grpc.ClientConn) error {
			operation := &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: everything}}
			_, err := pb.NewKVClient(conn).Txn(t.Context(), TxnOf(operation))
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			server := StartIn(t, Etched, []string{"GOMEMLIMIT=32MiB"})
			conn := server.Dial(t)
			values := hugeValues{count: 200, size: 200_000}
			next := values.put(t, conn)
			live := watchPrevious(t, conn, 0, false, grpc.UseCompressor(grpcgzip.Name))
			before := peakKiB(t, server)
			require.NoError(t, remove(t, conn))
			values.requireDeleted(t, live)
			values.requireDeleted(t, watchPrevious(t, conn, next, true))
			require.Less(t, peakKiB(t, server)-before, values.count*values.size/2>>10)
		})
	}
}

func TestRevisionTooLargeToBuildReachesJSONAndWebSocketWatchers(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	server := StartIn(t, Etched, []string{"GOMEMLIMIT=32MiB"})
	conn := server.Dial(t)
	values := hugeValues{count: 40, size: 100_000}
	request := fmt.Sprintf(largeWatch, fmt.Sprint(`,"start_revision":`, values.put(t, conn)))
	lines := jsonWatchers(t, server, 1)[0]
	deleteLargeKeys(t, pb.NewKVClient(conn))
	line, err := lines.ReadString('\n')
	require.NoError(t, err)
	require.Equal(t, values.count, countEvents(t, line))
	require.Equal(t, values.count, strings.Count(line, `"prev_kv"`))

	socket, _, err := websocket.DefaultDialer.Dial("ws://"+server.Client+"/v3/watch", nil)
	require.NoError(t, err)
	defer socket.Close()
	require.NoError(t, socket.WriteMessage(websocket.TextMessage, []byte(request)))
	_, _, err = socket.ReadMessage()
	require.NoError(t, err)
	_, message, err := socket.ReadMessage()
	require.NoError(t, err)
	require.True(t, strings.TrimSpace(line) == strings.TrimSpace(string(message)))
}

func TestCompactionEndsTheStreamOfAnUnreadLargeRevision(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	server := StartIn(t, Etched, []string{"GOMEMLIMIT=32MiB"})
	kv := pb.NewKVClient(server.Dial(t))
	values := hugeValues{count: 100, size: 100_000}
	next := values.put(t, server.Dial(t))
	stream := watchPrevious(t, server.Dial(t, grpc.WithInitialWindowSize(64<<10)), 0, true)
	deleteLargeKeys(t, kv)
	response, err := stream.Recv()
	require.NoError(t, err)
	_, err = kv.Compact(t.Context(), &pb.CompactionRequest{Revision: next})
	require.NoError(t, err)
	for ; err == nil; response, err = stream.Recv() {
		require.True(t, response.Fragment, "the revision must not look complete")
	}
	require.NotErrorIs(t, err, io.EOF)

	// As in etcd, the events at the compact revision have no previous values.
	response, err = watchPrevious(t, server.Dial(t), next, false).Recv()
	require.NoError(t, err)
	require.Len(t, response.Events, values.count)
}

//test:long
func TestDeletionBeyondAGRPCMessageKeepsMemoryBounded(t *testing.T) {
	NeedsEtched(t)
	server := StartIn(t, Etched, nil)
	conn := server.Dial(t)
	values := hugeValues{count: 2500, size: 1_000_000}
	next := values.put(t, conn)
	whole := watchPrevious(t, conn, 0, false)
	fragmented := watchPrevious(t, conn, 0, true)
	before := peakKiB(t, server)
	deleteLargeKeys(t, pb.NewKVClient(conn))
	for _, stream := range []pb.Watch_WatchClient{whole, watchPrevious(t, conn, next, false)} {
		response, err := stream.Recv()
		require.NoError(t, err)
		require.True(t, response.Canceled)
		require.Contains(t, response.CancelReason, "do not fit into a gRPC message")
	}
	values.requireDeleted(t, fragmented)
	t.Logf("peak: %d MiB before the deletion, %d MiB after it", before>>10, peakKiB(t, server)>>10)
	require.Less(t, peakKiB(t, server)-before, 100<<10)
}
