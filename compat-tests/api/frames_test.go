package api

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	electionpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lockpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"etched.local/compat-tests/support/frames"
	. "etched.local/compat-tests/support/harness"
)

// everyMethod returns the paths of all RPCs.
func everyMethod() (paths []string) {
	for _, message := range []proto.Message{&pb.PutRequest{}, &lockpb.LockRequest{}, &electionpb.LeaderRequest{}, &healthpb.HealthCheckRequest{}} {
		services := message.ProtoReflect().Descriptor().ParentFile().Services()
		for i := range services.Len() {
			methods := services.Get(i).Methods()
			for j := range methods.Len() {
				paths = append(paths, fmt.Sprintf("/%s/%s", services.Get(i).FullName(), methods.Get(j).Name()))
			}
		}
	}
	return paths
}

func withAndWithoutGzip(t *testing.T, body func(c *Case, gzip bool)) {
	t.Parallel()
	for name, gzip := range map[string]bool{"plain": false, "gzip": true} {
		t.Run(name, func(t *testing.T) { OnBoth(t, func(c *Case) { body(c, gzip) }) })
	}
}

func TestEveryCallHasTheFramesOfEtcd(t *testing.T) {
	withAndWithoutGzip(t, func(c *Case, gzip bool) {
		conn := frames.Dial(c, c.Server.Client)
		conn.Gzip = gzip
		requests := map[string]proto.Message{
			"/etcdserverpb.Watch/Watch":          CreateRequest(WatchKey("a")),
			"/etcdserverpb.Lease/LeaseGrant":     &pb.LeaseGrantRequest{TTL: 600},
			"/etcdserverpb.Cluster/MemberUpdate": &pb.MemberUpdateRequest{PeerURLs: []string{"http://127.0.0.1:1"}},
			"/v3lockpb.Lock/Lock":                &lockpb.LockRequest{Name: []byte("lock")},
			"/v3electionpb.Election/Campaign":    &electionpb.CampaignRequest{Name: []byte("e")},
			"/v3electionpb.Election/Observe":     &electionpb.LeaderRequest{Name: []byte("e")},
		}
		paths := everyMethod()
		require.Greater(c, len(paths), 50)
		for _, path := range paths {
			c.Note(path+" invalid", conn.Open(path).SendInvalid(true).End())
			request, found := requests[path]
			if !found {
				// Some methods accept this request, and the others return an error.
				request = &emptypb.Empty{}
			}
			if strings.HasSuffix(path, "/Watch") || strings.HasSuffix(path, "/Observe") {
				c.Note(path, conn.Open(path).SendLast(request).Messages(1))
			} else {
				c.Note(path, conn.Call(path, request))
			}
		}
	})
}

func TestEveryStreamHasTheFramesOfEtcd(t *testing.T) {
	withAndWithoutGzip(t, func(c *Case, gzip bool) { frames.Streams(c, c.Server.Client, gzip, c.Note) })
}

// With TLS, etcd uses another HTTP/2 server, which cuts even small messages into several frames.
func TestStreamsOverTLSHaveTheFramesOfPlainEtcd(t *testing.T) {
	OnBoth(t, func(c *Case) {
		address := c.Server.Client
		if !c.Server.Real() {
			address = "https://" + address
		}
		frames.Streams(c, address, false, c.Note)
	}, bothOnOne, "--auto-tls")
}

func TestNarrowWindowCutsOneMessageAtATime(t *testing.T) {
	OnBoth(t, func(c *Case) { frames.NarrowWindow(c, c.Server.Client) })
}
