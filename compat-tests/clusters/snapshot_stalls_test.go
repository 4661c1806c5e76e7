package clusters

// These tests check what a member that installs a snapshot keeps for clients that have stopped reading.

import (
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	electionpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"google.golang.org/grpc"

	. "etched.local/compat-tests/support/harness"
)

// largeKeys have a MiB each. Together they exceed the buffers of a connection.
const largeKeys = 14

var largeValue = strings.Repeat("v", 1<<20)

// withLimitedFollower starts a cluster whose last member sends a response of largeKeys in parts. The returned function
// makes that member install a snapshot.
func withLimitedFollower(t *testing.T) (leader, follower *Server, installSnapshot func()) {
	NeedsEtched(t)
	cluster := PrepareCluster(t, threeEtched, StableLeader, "--snapshot-catchup-entries=5")
	members := cluster.Members
	members[2].SetEnv("GOMEMLIMIT=256MiB")
	relays := cluster.Relay(t)
	cluster.Begin(t)
	lead(t, members, members[0])
	return members[0], members[2], func() {
		rejoinBySnapshot(t, t.Context(), members, partition(t, relays, members[2], id(t, members[2])))
	}
}

func putLargeKeys(t *testing.T, s *Server) {
	writer := client(t, s)
	for number := range largeKeys {
		put(t, writer, fmt.Sprintf("large/%02d", number), largeValue)
	}
}

func largeKeysRange() *pb.RangeRequest {
	return &pb.RangeRequest{Key: []byte("large/"), RangeEnd: []byte("large0")}
}

// dialUnbuffered has fixed windows, so that the client does not buffer what the test does not read.
func dialUnbuffered(t *testing.T, s *Server) *grpc.ClientConn {
	return s.Dial(t, grpc.WithInitialWindowSize(1<<16), grpc.WithInitialConnWindowSize(1<<16),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(64<<20)))
}

// stalledRange waits until the response has begun. The returned function reads it, and checks its keys.
func stalledRange(t *testing.T, s *Server, request *pb.RangeRequest) (finish func()) {
	call, err := dialUnbuffered(t, s).NewStream(streamContext(t, t.Context()), &grpc.StreamDesc{}, pb.KV_Range_FullMethodName)
	require.NoError(t, err)
	require.NoError(t, call.SendMsg(request))
	_, err = call.Header()
	require.NoError(t, err)
	return func() {
		var response pb.RangeResponse
		require.NoError(t, call.RecvMsg(&response))
		require.Len(t, response.Kvs, largeKeys)
		for _, kv := range response.Kvs {
			require.True(t, string(kv.Value) == largeValue, "the value of %s", kv.Key)
		}
	}
}

func stalledRangeStream(t *testing.T, s *Server) (finish func()) {
	stream, err := pb.NewKVClient(dialUnbuffered(t, s)).RangeStream(streamContext(t, t.Context()), largeKeysRange())
	require.NoError(t, err)
	_, err = stream.Header()
	require.NoError(t, err)
	return func() {
		keys := 0
		part, err := stream.Recv()
		for ; err == nil; part, err = stream.Recv() {
			for _, kv := range part.RangeResponse.Kvs {
				require.Equal(t, fmt.Sprintf("large/%02d", keys), string(kv.Key))
				require.True(t, string(kv.Value) == largeValue, "the value of %s", kv.Key)
				keys++
			}
		}
		require.ErrorIs(t, err, io.EOF)
		require.Equal(t, largeKeys, keys)
	}
}

func stalledKeepAlive(t *testing.T, leader, s *Server) (finish func()) {
	// The responses exceed the window and the stream's queue, and the requests fit into the server's window.
	const renewals = 14_000
	lease := mustCall(t, soon(t), dialServices(t, leader).LeaseGrant, &pb.LeaseGrantRequest{TTL: 600}).ID
	stream, err := pb.NewLeaseClient(dialUnbuffered(t, s)).LeaseKeepAlive(streamContext(t, t.Context()))
	require.NoError(t, err)
	for range renewals {
		require.NoError(t, stream.Send(&pb.LeaseKeepAliveRequest{ID: lease}))
	}
	return func() {
		for range renewals {
			renewed, err := stream.Recv()
			require.NoError(t, err)
			require.EqualValues(t, 600, renewed.TTL)
		}
	}
}

func stalledObserve(t *testing.T, leader, s *Server) (finish func()) {
	const proclamations = 20
	name := []byte("election")
	election := electionpb.NewElectionClient(leader.Dial(t))
	key := mustCall(t, soon(t), election.Campaign, &electionpb.CampaignRequest{Name: name}).Leader
	stream, err := electionpb.NewElectionClient(dialUnbuffered(t, s)).Observe(streamContext(t, t.Context()), &electionpb.LeaderRequest{Name: name})
	require.NoError(t, err)
	_, err = stream.Recv()
	require.NoError(t, err)
	for range proclamations {
		mustCall(t, soon(t), election.Proclaim, &electionpb.ProclaimRequest{Leader: key, Value: make([]byte, 128<<10)})
	}
	return func() {
		for number := range proclamations {
			observed, err := stream.Recv()
			require.NoError(t, err)
			require.EqualValues(t, 2+number, observed.Kv.Version)
		}
	}
}

func TestStalledStreamsDoNotKeepTheReplacedDatabase(t *testing.T) {
	t.Parallel()
	leader, follower, installSnapshot := withLimitedFollower(t)
	finishes := []func(){stalledKeepAlive(t, leader, follower), stalledObserve(t, leader, follower)}
	watch := rawWatch(t, t.Context(), services{WatchClient: pb.NewWatchClient(dialUnbuffered(t, follower))}, "watched")
	gateway := gatewayWatches(t, follower, "watched")
	values := slices.Repeat([]string{largeValue}, 6)
	for _, value := range values {
		put(t, client(t, leader), "watched", value)
	}
	putLargeKeys(t, leader)
	sorted := largeKeysRange()
	sorted.SortOrder, sorted.SortTarget = pb.RangeRequest_DESCEND, pb.RangeRequest_MOD
	finishes = append(finishes, stalledRange(t, follower, sorted), stalledRangeStream(t, follower))
	// The stalled responses must not show this write.
	put(t, client(t, leader), fmt.Sprintf("large/%02d", largeKeys-1), "later")

	installSnapshot()
	Within(t, 20*time.Second, "the release of the old database", func() bool { return !holdsReplacedDatabase(t, follower) })

	for _, finish := range finishes {
		finish()
	}
	require.True(t, slices.Equal(values, nextValues(t, watch, len(values))))
	for _, watch := range gateway {
		require.True(t, slices.Equal(values, watch.values(t, len(values))))
	}
}

func TestLargeRangeSurvivesASnapshotThatCompactsItsRevision(t *testing.T) {
	t.Parallel()
	leader, follower, installSnapshot := withLimitedFollower(t)
	putLargeKeys(t, leader)
	finish := stalledRange(t, follower, largeKeysRange())
	writer := dialServices(t, leader)
	deleted := mustCall(t, soon(t), writer.DeleteRange, &pb.DeleteRangeRequest{Key: []byte("large/"), RangeEnd: []byte("large0")})
	mustCall(t, soon(t), writer.Compact, &pb.CompactionRequest{Revision: deleted.Header.Revision, Physical: true})
	installSnapshot()
	require.True(t, holdsReplacedDatabase(t, follower))
	finish()
	Eventually(t, "the release of the old database", func() bool { return !holdsReplacedDatabase(t, follower) })
}

//test:long
func TestStalledRangeMovesToTheNewDatabaseAfterAMinute(t *testing.T) {
	t.Parallel()
	leader, follower, installSnapshot := withLimitedFollower(t)
	putLargeKeys(t, leader)
	finish := stalledRange(t, follower, largeKeysRange())
	put(t, client(t, leader), fmt.Sprintf("large/%02d", largeKeys-1), "later")
	installSnapshot()
	require.True(t, holdsReplacedDatabase(t, follower))
	WithinSlowly(t, 90*time.Second, "the release of the old database", func() bool { return !holdsReplacedDatabase(t, follower) })
	finish()
}
