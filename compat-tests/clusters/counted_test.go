package clusters

import (
	"context"
	"regexp"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	. "etched.local/compat-tests/support/harness"
)

func TestAStreamThatLostTheLeaderIsCountedAsItsClientHearsIt(t *testing.T) {
	t.Parallel()
	for _, kind := range []Kind{Etcd, Etched} {
		t.Run(string(kind), func(t *testing.T) {
			t.Parallel()
			members := StartCluster(t, []Kind{kind, kind}, StableLeader).Members
			stays, conn := members[0], members[0].Dial(t)
			wants := metadata.AppendToOutgoingContext(t.Context(), "hasleader", "true")
			create := CreateRequest(&pb.WatchCreateRequest{Key: []byte("k")})
			streams := map[string]func(context.Context) error{
				"etcdserverpb.Watch/Watch":          open(wants, t, pb.NewWatchClient(conn).Watch, create),
				"etcdserverpb.Lease/LeaseKeepAlive": open(wants, t, pb.NewLeaseClient(conn).LeaseKeepAlive, &pb.LeaseKeepAliveRequest{ID: 1}),
			}
			members[1].Kill()
			for method, end := range streams {
				if err := end(t.Context()); status.Code(err) != codes.Unavailable {
					t.Errorf("%s ended with %v", method, err)
				}
				Eventually(t, "the count of "+method, func() bool { return Handled(t, stays, method)["Unavailable"] == 1 })
			}
		})
	}
}

func TestAMemberIsAKnownPeerUntilItIsRemoved(t *testing.T) {
	t.Parallel()
	for _, kind := range []Kind{Etcd, Etched} {
		t.Run(string(kind), func(t *testing.T) {
			t.Parallel()
			members := StartCluster(t, []Kind{kind, kind, kind}, StableLeader, "--strict-reconfig-check=false").Members
			stays := members[0]
			expect := func(known, removed int) {
				t.Helper()
				Eventually(t, "the known peers", func() bool {
					return knownPeers(t, stays, "1") == known && knownPeers(t, stays, "0") == removed
				})
			}
			expect(3, 0)
			_, err := client(t, stays).MemberRemove(soon(t), id(t, members[2]))
			require.NoError(t, err)
			expect(2, 1)
		})
	}
}

// knownPeers is how many members have this value at /metrics.
func knownPeers(t *testing.T, s *Server, value string) int {
	t.Helper()
	return len(regexp.MustCompile(`(?m)^etcd_network_known_peers{.*} `+value+`$`).FindAllString(s.Metrics(t), -1))
}
