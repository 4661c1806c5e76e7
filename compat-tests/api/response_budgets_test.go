package api

// Responses count with the memory that they really take, and those that fit are unaffected.

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/stats"
	"google.golang.org/protobuf/proto"

	"etched.local/compat-tests/support/flood"
	. "etched.local/compat-tests/support/harness"
)

func TestResponseOfSmallKeysCountsTheirOverhead(t *testing.T) {
	_, kv := startWithMemoryLimitBy(t, InMockCgroup(t, 8<<20), 0)
	for batch := range 10 {
		var puts []*pb.RequestOp
		for n := range 100 {
			puts = append(puts, OpPut(fmt.Sprintf("p/%d%02d", batch, n), "v"))
		}
		_, err := kv.Txn(t.Context(), TxnOf(puts...))
		require.NoError(t, err)
	}
	list := []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: prefixRange(pb.RangeRequest_NONE)}}}
	// This is less than 2 MiB on the wire, and 3 MiB are allowed.
	_, err := kv.Txn(t.Context(), TxnOf(slices.Repeat(list, 100)...))
	requireExhausted(t, err, "does not fit into the server's memory limit")
	// The estimate of this one is too large, so it is measured.
	_, err = kv.Txn(t.Context(), TxnOf(slices.Repeat(list, 50)...))
	require.NoError(t, err)
}

// compressionLog tells for each received message whether it was compressed.
type compressionLog chan bool

func (compressionLog) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context   { return ctx }
func (compressionLog) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }
func (compressionLog) HandleConn(context.Context, stats.ConnStats)                       {}
func (log compressionLog) HandleRPC(_ context.Context, event stats.RPCStats) {
	if payload, ok := event.(*stats.InPayload); ok {
		log <- payload.CompressedLength != payload.Length
	}
}

func TestGzipRangeIsUncompressedOnlyIfItIsTooLargeToBuild(t *testing.T) {
	server, _ := startWithMemoryLimitBy(t, InMockCgroup(t, 8<<20), 40)
	log := make(compressionLog, 1)
	conn, err := grpc.NewClient(server.Client, grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithStatsHandler(log))
	require.NoError(t, err)
	defer conn.Close()
	for count, isCompressed := range map[int]bool{30: true, 40: false} {
		request := prefixRange(pb.RangeRequest_NONE)
		request.Limit = int64(count)
		response, err := pb.NewKVClient(conn).Range(t.Context(), request, grpc.UseCompressor(gzip.Name))
		require.NoError(t, err)
		require.Len(t, response.Kvs, count)
		require.Equal(t, isCompressed, <-log, "%d keys", count)
	}
}

func TestUnreadObserversQueueLittleAndMissNoValue(t *testing.T) {
	const silent, values, valueBytes = 50, 200, 1000
	server, kv := startWithMemoryLimitBy(t, InMockCgroup(t, 8<<20), 0)
	ctx, cancel := context.WithTimeout(t.Context(), 8*Deadline)
	defer cancel()
	value := func(n int) []byte { return fmt.Append(nil, n, strings.Repeat("v", valueBytes)) }
	put := func(key string, n int) {
		_, err := kv.Put(ctx, &pb.PutRequest{Key: []byte(key), Value: value(n)})
		require.NoError(t, err)
	}
	put("e/1", 0)
	request := &v3electionpb.LeaderRequest{Name: []byte("e")}
	// A fixed window keeps the library from reading ahead of the test.
	conn, err := grpc.NewClient(server.Client, grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithStaticStreamWindowSize(64<<10))
	require.NoError(t, err)
	defer conn.Close()
	late, err := v3electionpb.NewElectionClient(conn).Observe(ctx, request)
	require.NoError(t, err)
	f := &flood.Flood{Transport: flood.Streams, Manner: flood.Silent, Path: "/v3electionpb.Election/Observe", Calls: silent}
	f.Message = func(int) []byte { return need(proto.Marshal(request)) }
	f.Send(server.Client, time.Now().Add(Deadline))
	defer f.Close()
	Eventually(t, "all observers watch the leader", func() bool {
		return Metric(t, server, "etcd_debugging_mvcc_watcher_total") == silent+1
	})

	for n := 1; n < values; n++ {
		put("e/1", n)
	}
	// Each outbox may be exceeded by one event, and all share a reserve of 128 KiB.
	queuedMax := (silent+1)*(4<<10/valueBytes+1) + 128<<10/valueBytes
	require.LessOrEqual(t, int(Metric(t, server, "etcd_debugging_mvcc_pending_events_total")), queuedMax)

	put("e/2", values)
	_, err = kv.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: []byte("e/1")})
	require.NoError(t, err)
	for n := range values + 1 {
		response, err := late.Recv()
		require.NoError(t, err)
		require.Equal(t, value(n), response.Kv.Value)
	}
}
