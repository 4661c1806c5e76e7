package proxies

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"

	. "etched.local/compat-tests/support/harness"
)

// failingMember is a member that creates a new watch at revision 10, and then reports progress up to 20. A resumed
// watch gets one event at its start revision.
type failingMember struct {
	pb.UnimplementedWatchServer
	// Older etcd answers each progress request, whatever its watches have got. The mock loses its leader after it has created
	// a new watch.
	older    bool
	noLeader atomic.Bool
	// With this, only the test takes the leader away.
	stable bool
	asked  atomic.Bool
}

type failingHealth struct {
	healthpb.UnimplementedHealthServer
	noLeader *atomic.Bool
}

func (m failingHealth) Check(context.Context, *healthpb.HealthCheckRequest) (*healthpb.HealthCheckResponse, error) {
	if m.noLeader.Load() {
		return nil, rpctypes.ErrGRPCNoLeader
	}
	return &healthpb.HealthCheckResponse{}, nil
}

func (m *failingMember) Watch(stream pb.Watch_WatchServer) error {
	if !m.older {
		_ = stream.SetHeader(metadata.Pairs("etched-ordered-progress", "true"))
	}
	for {
		request, err := stream.Recv()
		if err != nil {
			return err
		}
		// After a failed Send, Recv fails too.
		if create := request.GetCreateRequest(); create != nil {
			header := &pb.ResponseHeader{Revision: 10}
			_ = stream.Send(&pb.WatchResponse{Header: header, WatchId: create.WatchId, Created: true})
			if !m.stable {
				m.noLeader.Store(create.StartRevision == 0)
			}
			if create.StartRevision > 0 {
				events := []*mvccpb.Event{{Kv: &mvccpb.KeyValue{Key: create.Key, ModRevision: create.StartRevision}}}
				_ = stream.Send(&pb.WatchResponse{Header: header, WatchId: create.WatchId, Events: events})
			}
		} else {
			m.asked.Store(true)
			_ = stream.Send(&pb.WatchResponse{Header: &pb.ResponseHeader{Revision: 20}, WatchId: -1})
		}
	}
}

// The progress response must arrive between two probes.
//
//test:timed
func TestIdleWatchResumesAtProgressRevisionExceptOnOlderEtcd(t *testing.T) {
	t.Parallel()
	for older, start := range map[bool]int64{false: 20, true: 11} {
		t.Run(fmt.Sprint("older=", older), func(t *testing.T) {
			var endpoints []string
			for range 2 {
				server, mock := grpc.NewServer(), &failingMember{older: older}
				pb.RegisterWatchServer(server, mock)
				healthpb.RegisterHealthServer(server, failingHealth{noLeader: &mock.noLeader})
				endpoints = append(endpoints, ServeGRPC(t, server))
			}
			proxy := StartProxy(t, Etched, "grpc-proxy", "--endpoints="+strings.Join(endpoints, ","))
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			stream, err := pb.NewWatchClient(DialAddress(t, proxy.Address)).Watch(ctx)
			require.NoError(t, err)
			create := &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("k")}}
			require.NoError(t, stream.Send(&pb.WatchRequest{RequestUnion: create}))
			response, err := stream.Recv()
			require.NoError(t, err)
			require.True(t, response.Created)
			response, err = stream.Recv()
			require.NoError(t, err)
			require.Len(t, response.Events, 1, "the client has not asked for progress")
			require.Equal(t, start, response.Events[0].Kv.ModRevision)
		})
	}
}

// listedMembers lists no client URLs until it gets some.
type listedMembers struct {
	pb.UnimplementedClusterServer
	urls atomic.Value
}

func (m *listedMembers) MemberList(context.Context, *pb.MemberListRequest) (*pb.MemberListResponse, error) {
	urls, _ := m.urls.Load().([]string)
	return &pb.MemberListResponse{Members: []*pb.Member{{Name: "m", ClientURLs: urls}}}, nil
}

//test:long
func TestWatchFailsOverFromEndpointReplacedByAutoSync(t *testing.T) {
	t.Parallel()
	first, members := &failingMember{stable: true}, &listedMembers{}
	var urls []string
	for _, mock := range []*failingMember{first, {stable: true}} {
		server := grpc.NewServer()
		pb.RegisterWatchServer(server, mock)
		pb.RegisterClusterServer(server, members)
		healthpb.RegisterHealthServer(server, failingHealth{noLeader: &mock.noLeader})
		urls = append(urls, "http://"+ServeGRPC(t, server))
	}
	proxy := StartProxy(t, Etched, "grpc-proxy", "--endpoints-auto-sync-interval=100ms", "--endpoints="+strings.TrimPrefix(urls[0], "http://"))
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	stream, err := pb.NewWatchClient(DialAddress(t, proxy.Address)).Watch(ctx)
	require.NoError(t, err)
	create := &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("k")}}
	require.NoError(t, stream.Send(&pb.WatchRequest{RequestUnion: create}))
	_, err = stream.Recv()
	require.NoError(t, err)
	members.urls.Store(urls)
	synced := func() bool { return strings.Contains(proxy.Log(), "Resolver state updated") }
	require.Eventually(t, synced, time.Minute, 10*time.Millisecond)
	require.Eventually(t, first.asked.Load, time.Minute, 10*time.Millisecond, "a healthy member is asked for progress")
	first.noLeader.Store(true)
	response, err := stream.Recv()
	require.NoError(t, err)
	require.Len(t, response.Events, 1)
}
