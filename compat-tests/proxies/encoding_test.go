package proxies

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/stats"
	"google.golang.org/protobuf/proto"

	. "etched.local/compat-tests/support/harness"
)

// requestSizes gets the size on the wire of each request for the key "a".
type requestSizes chan int

func (requestSizes) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context   { return ctx }
func (requestSizes) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }
func (requestSizes) HandleConn(context.Context, stats.ConnStats)                       {}

func (sizes requestSizes) HandleRPC(_ context.Context, event stats.RPCStats) {
	if in, ok := event.(*stats.InPayload); ok {
		if read, ok := in.Payload.(*pb.RangeRequest); !ok || string(read.Key) == "a" {
			sizes <- in.Length
		}
	}
}

// etcd 3.5 and 3.6 would answer with all later keys, also with those that the user may not read.
func TestProxyStripsEmptyRangeEnd(t *testing.T) {
	t.Parallel()
	sizes := make(requestSizes, 8)
	server := grpc.NewServer(grpc.StatsHandler(sizes))
	pb.RegisterKVServer(server, &member{})
	kv := pb.NewKVClient(DialAddress(t, StartProxy(t, Etched, "grpc-proxy", "--endpoints="+ServeGRPC(t, server)).Address))
	read := &pb.RangeRequest{Key: []byte("a")}
	txn := &pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: read}}}}
	readSize, txnSize := proto.Size(read), proto.Size(txn)
	// Field 2 with no bytes; then also field 1 with a wire type that Go ignores.
	for _, suffix := range [][]byte{{0x12, 0}, {0x12, 0, 0x08, 1}} {
		read.ProtoReflect().SetUnknown(suffix)
		_, err := kv.Range(soon(t), read)
		require.NoError(t, err)
		require.Equal(t, readSize, <-sizes)
		_, err = kv.Txn(soon(t), txn)
		require.ErrorContains(t, err, "not implemented")
		require.Equal(t, txnSize, <-sizes)
	}
}
