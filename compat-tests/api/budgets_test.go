package api

import (
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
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
