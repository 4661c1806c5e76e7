package proxies

import (
	"context"
	"net"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/peer"

	. "etched.local/compat-tests/support/harness"
)

// rotating asks its clients to connect again after a second, as some balancers do. Open calls may go on.
type rotating struct {
	pb.UnimplementedKVServer
	pb.UnimplementedWatchServer
}

// Range answers with the address of the connection.
func (*rotating) Range(ctx context.Context, _ *pb.RangeRequest) (*pb.RangeResponse, error) {
	from, _ := peer.FromContext(ctx)
	return &pb.RangeResponse{Header: &pb.ResponseHeader{}, More: true, Count: int64(from.Addr.(*net.TCPAddr).Port)}, nil
}

func (*rotating) Watch(stream pb.Watch_WatchServer) error {
	request, err := stream.Recv()
	if err != nil {
		return err
	}
	answer := &pb.WatchResponse{Header: &pb.ResponseHeader{}, WatchId: request.GetCreateRequest().WatchId, Created: true}
	if err := stream.Send(answer); err != nil {
		return err
	}
	<-stream.Context().Done()
	return nil
}

func TestCallsGoOnWhenAConnectionTakesNoMore(t *testing.T) {
	t.Parallel()
	server := grpc.NewServer(grpc.KeepaliveParams(keepalive.ServerParameters{MaxConnectionAge: time.Second}))
	pb.RegisterKVServer(server, &rotating{})
	pb.RegisterWatchServer(server, &rotating{})
	proxy := StartProxy(t, Etched, "grpc-proxy", "--endpoints="+ServeGRPC(t, server))
	client := connect(t, proxy.Address)
	// It keeps the first connection open.
	events := client.Watch(t.Context(), "k", clientv3.WithCreatedNotify())
	if answer := <-events; !answer.Created {
		t.Fatal(answer)
	}
	connections := map[int64]bool{}
	for len(connections) < 3 {
		answer, err := client.Get(soon(t), "k")
		if err != nil {
			t.Fatalf("after %d connections: %v", len(connections), err)
		}
		connections[answer.Count] = true
	}
	select {
	case answer := <-events:
		t.Errorf("the watch on the first connection ended: %v", answer)
	default:
	}
}

// member of a cluster whose store has revision 10. The member itself may be behind.
type member struct {
	pb.UnimplementedKVServer
	revision int64
}

func (m *member) Range(_ context.Context, request *pb.RangeRequest) (*pb.RangeResponse, error) {
	if request.Serializable {
		return &pb.RangeResponse{Header: &pb.ResponseHeader{Revision: m.revision}}, nil
	}
	return &pb.RangeResponse{Header: &pb.ResponseHeader{Revision: 10}}, nil
}

func TestOrderedReadsLeaveOutAMemberThatIsBehind(t *testing.T) {
	t.Parallel()
	var endpoints []string
	for _, revision := range []int64{5, 10} {
		server := grpc.NewServer()
		pb.RegisterKVServer(server, &member{revision: revision})
		endpoints = append(endpoints, ServeGRPC(t, server))
	}
	proxy := StartProxy(t, Etched, "grpc-proxy", "--experimental-serializable-ordering", "--endpoints="+strings.Join(endpoints, ","))
	client := connect(t, proxy.Address)
	for range 10 {
		answer, err := client.Get(soon(t), "k", clientv3.WithSerializable())
		if err != nil || answer.Header.Revision != 10 {
			t.Fatal(answer, err)
		}
	}
}

func TestWatchesLeaveRoomForCallsWhereStreamsAreLimited(t *testing.T) {
	t.Parallel()
	server := Start(t, Etched, "--max-concurrent-streams=4")
	proxy, ctx := before(t, server), soon(t)
	for range 10 {
		stream, err := pb.NewWatchClient(DialAddress(t, proxy.Address)).Watch(ctx)
		if err != nil {
			t.Fatal(err)
		}
		// It does not share, because it wants fragments.
		create := &pb.WatchCreateRequest{Key: []byte("k"), Fragment: true}
		if err := stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}); err != nil {
			t.Fatal(err)
		}
		if answer, err := stream.Recv(); err != nil || !answer.Created {
			t.Fatal(answer, err)
		}
	}
	put(t, connect(t, proxy.Address), "k", "v")
}

// The clients of a proxy cannot see which member renews their leases.
func TestLeasesGoOnWhenAMemberDoesNotAnswer(t *testing.T) {
	t.Parallel()
	const leases, ttl = 16, 9
	cluster := StartCluster(t, []Kind{Etched, Etched, Etched}, StableLeader)
	var endpoints []string
	var followers []*Server
	for _, member := range cluster.Members {
		status, err := connect(t, member.Client).Status(soon(t), member.Client)
		if err != nil {
			t.Fatal(err)
		}
		if status.Leader != status.Header.MemberId {
			followers, endpoints = append(followers, member), append(endpoints, member.URL())
		}
	}
	proxy := StartProxy(t, Etched, "grpc-proxy", "--endpoints="+strings.Join(endpoints, ","))
	client := connect(t, proxy.Address)
	var renewed []<-chan *clientv3.LeaseKeepAliveResponse
	for id := range leases {
		lease, err := pb.NewLeaseClient(client.ActiveConnection()).LeaseGrant(soon(t), &pb.LeaseGrantRequest{ID: int64(id + 1), TTL: ttl})
		if err != nil {
			t.Fatal(err)
		}
		answers, err := client.KeepAlive(t.Context(), clientv3.LeaseID(lease.ID))
		if err != nil {
			t.Fatal(err)
		}
		<-answers
		renewed = append(renewed, answers)
	}
	for _, stuck := range followers {
		if err := syscall.Kill(stuck.Pid(), syscall.SIGSTOP); err != nil {
			t.Fatal(err)
		}
		goOn := func() { _ = syscall.Kill(stuck.Pid(), syscall.SIGCONT) }
		t.Cleanup(goOn)
		// As many renewals as a lease cannot live without.
		for range 4 {
			for id, answers := range renewed {
				if answer := <-answers; answer == nil {
					t.Fatalf("lease %d has ended", id+1)
				}
			}
		}
		goOn()
	}
}

// slowLessor renews a lease only once, and holds that response until the next request.
type slowLessor struct {
	pb.UnimplementedLeaseServer
	renewed atomic.Bool
}

func (m *slowLessor) LeaseKeepAlive(stream pb.Lease_LeaseKeepAliveServer) error {
	var held []*pb.LeaseKeepAliveResponse
	for {
		request, err := stream.Recv()
		if err != nil {
			return err
		}
		held = append(held, &pb.LeaseKeepAliveResponse{ID: request.ID})
		if !m.renewed.Swap(true) {
			held[0].TTL = 5
			continue
		}
		for _, response := range held {
			// After a failed Send, Recv fails too.
			_ = stream.Send(response)
		}
		held = nil
	}
}

func TestARenewalIsNotAnsweredByAnEarlierOne(t *testing.T) {
	t.Parallel()
	server, mock := grpc.NewServer(), &slowLessor{}
	pb.RegisterLeaseServer(server, mock)
	proxy := StartProxy(t, Etched, "grpc-proxy", "--endpoints="+ServeGRPC(t, server))
	stream, err := pb.NewLeaseClient(DialAddress(t, proxy.Address)).LeaseKeepAlive(soon(t))
	require.NoError(t, err)
	require.NoError(t, stream.Send(&pb.LeaseKeepAliveRequest{ID: 1}))
	require.Eventually(t, mock.renewed.Load, time.Minute, time.Millisecond)
	// Both leases use the same stream to the server.
	for _, id := range []int64{1, 17} {
		require.NoError(t, stream.Send(&pb.LeaseKeepAliveRequest{ID: id}))
	}
	last := map[int64]int64{}
	for range 3 {
		answer, err := stream.Recv()
		require.NoError(t, err)
		last[answer.ID] = answer.TTL
	}
	require.Equal(t, map[int64]int64{1: 0, 17: 0}, last)
}
