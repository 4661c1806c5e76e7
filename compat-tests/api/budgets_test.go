package api

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	. "etched.local/compat-tests/support/harness"
)

func TestResponseLargerThanAnyMessageIsRejectedBeforeAnyWrite(t *testing.T) {
	_, kv := startWithMemoryLimitBy(t, Way{}, 10)
	// 3,600 reads, within the default limit on operations.
	repeated := func(request *pb.RangeRequest) []*pb.RequestOp {
		read := &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: request}}
		return slices.Repeat([]*pb.RequestOp{OpTxn(TxnOf(slices.Repeat([]*pb.RequestOp{read}, 60)...))}, 60)
	}
	stored, own := repeated(prefixRange(pb.RangeRequest_NONE)), repeated(&pb.RangeRequest{Key: []byte("new")})
	put := []*pb.RequestOp{OpPut("new", strings.Repeat("v", 1_000_000))}
	for name, ops := range map[string][]*pb.RequestOp{
		"only reads": stored, "reads stored keys": slices.Concat(put, stored), "reads its own write": slices.Concat(put, own),
	} {
		_, err := kv.Txn(t.Context(), TxnOf(ops...))
		require.Equal(t, codes.ResourceExhausted, status.Code(err), name)
		require.ErrorContains(t, err, "the answer does not fit into", name)
	}
	unwritten, err := kv.Range(t.Context(), &pb.RangeRequest{Key: []byte("new")})
	require.NoError(t, err)
	require.Zero(t, unwritten.Count)

	for name, txn := range map[string]*pb.TxnRequest{
		"does not take the branch": {Failure: stored},
		"reads before it writes":   TxnOf(slices.Concat(own, put)...),
		"reads another key":        TxnOf(slices.Concat(put, repeated(&pb.RangeRequest{Key: []byte("other")}))...),
	} {
		_, err := kv.DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: []byte("new")})
		require.NoError(t, err)
		_, err = kv.Txn(t.Context(), txn)
		require.NoError(t, err, name)
	}
}

func TestWatchersBeyondTheBudgetAreRefusedUntilOthersAreCanceled(t *testing.T) {
	server, _ := startWithMemoryLimitBy(t, InMockCgroup(t, 8<<20), 0)
	const refusal = "too many watchers for the server's budget of 4194304 bytes"
	conn := server.Dial(t)
	stream, err := pb.NewWatchClient(conn).Watch(t.Context())
	require.NoError(t, err)
	ask := func(request *pb.WatchRequest) *pb.WatchResponse {
		require.NoError(t, stream.Send(request))
		response, err := stream.Recv()
		require.NoError(t, err)
		return response
	}
	create := &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: make([]byte, 1_000_000)}}}
	for range 3 {
		require.False(t, ask(create).Canceled)
	}
	require.Contains(t, ask(create).CancelReason, refusal)

	// The second call has to watch two long keys.
	lock := func(lease int64) error {
		_, err := pb.NewLeaseClient(conn).LeaseGrant(t.Context(), &pb.LeaseGrantRequest{ID: lease, TTL: 600})
		require.NoError(t, err)
		_, err = v3lockpb.NewLockClient(conn).Lock(t.Context(), &v3lockpb.LockRequest{Name: make([]byte, 200_000), Lease: lease})
		return err
	}
	other, err := pb.NewWatchClient(conn).Watch(t.Context())
	require.NoError(t, err)
	require.NoError(t, other.Send(create))
	created, err := other.Recv()
	require.NoError(t, err)
	require.False(t, created.Canceled)
	require.NoError(t, lock(1))
	require.ErrorContains(t, lock(2), refusal)

	for id := range int64(2) {
		ask(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{WatchId: id}}})
	}
	require.False(t, ask(create).Canceled)
}

func TestQuotaCountsCompressibleKeysButNotCompressibleValues(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	server := Start(t, Etched, "--quota-backend-bytes=4000000")
	kv := pb.NewKVClient(server.Dial(t))
	long := strings.Repeat("0", 500_000)
	put := func(key, value string) error {
		_, err := kv.Put(t.Context(), &pb.PutRequest{Key: []byte(key), Value: []byte(value)})
		return err
	}
	// A record counts in full until it is stored, and a defragmentation stores it.
	store := func() {
		_, err := pb.NewMaintenanceClient(server.Dial(t)).Defragment(t.Context(), &pb.DefragmentRequest{})
		require.NoError(t, err)
	}
	fill := func(write func(n int) error) int {
		for n := range 24 {
			if err := write(n); err != nil {
				require.ErrorContains(t, err, "database space exceeded")
				return n
			}
			if n%4 == 3 {
				store()
			}
		}
		return 24
	}
	require.Equal(t, 24, fill(func(n int) error { return put(fmt.Sprint("v", n), long) }))
	require.InDelta(t, 15, fill(func(n int) error { return put(fmt.Sprint("k", n%8, long), "") }), 1)

	deleted, err := kv.DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: []byte("k"), RangeEnd: []byte("l")})
	require.NoError(t, err)
	require.EqualValues(t, 8, deleted.Deleted)
}
