package ctl

import (
	"fmt"
	"math"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"

	"etched.local/compat-tests/support/harness"
)

// Unusual values that etcd stores. None of them may prevent a start of etched.

func TestOutOfRangePeerPortIsRejected(t *testing.T) {
	harness.NeedsEtched(t)
	t.Parallel()
	c := sourceOf(t, harness.Etched)
	urls := []string{"http://127.0.0.1:238000"}
	_, err := c.Cluster.MemberAdd(c.Context(), &pb.MemberAddRequest{PeerURLs: urls, IsLearner: true})
	require.Equal(t, codes.InvalidArgument, status.Code(err))
	memberID := harness.Call(c.Case, c.Cluster.MemberList, &pb.MemberListRequest{}).Members[0].ID
	_, err = c.Cluster.MemberUpdate(c.Context(), &pb.MemberUpdateRequest{ID: memberID, PeerURLs: urls})
	require.Equal(t, codes.InvalidArgument, status.Code(err))
}

func storeUnusualMembers(c *Case) {
	memberID := harness.Call(c.Case, c.Cluster.MemberList, &pb.MemberListRequest{}).Members[0].ID
	var manyURLs []string
	for port := range 70 {
		manyURLs = append(manyURLs, fmt.Sprint("http://127.0.0.1:", 70000+port))
	}
	for _, urls := range [][]string{{"http://127.0.0.1:238000"}, {"http://user:word@127.0.0.1:99999?a#b"}, {"unix:name"}, manyURLs} {
		harness.Call(c.Case, c.Cluster.MemberAdd, &pb.MemberAddRequest{PeerURLs: urls, IsLearner: true})
	}
	// MemberUpdate stores a URL as it is given, and does not parse those of the member that applies it.
	added := harness.Call(c.Case, c.Cluster.MemberAdd, &pb.MemberAddRequest{PeerURLs: []string{"http://127.0.0.1:99998"}, IsLearner: true})
	harness.Call(c.Case, c.Cluster.MemberUpdate, &pb.MemberUpdateRequest{ID: added.Member.ID, PeerURLs: []string{" HTTP://" + harness.FreePort(c.T)}})
	harness.Call(c.Case, c.Cluster.MemberUpdate, &pb.MemberUpdateRequest{ID: memberID, PeerURLs: []string{"", "no\nURL, é"}})
}

func storeUnusualRows(c *Case) {
	for id, ttl := range map[int64]int64{math.MinInt64: 9_000_000_000, math.MaxInt64: 600, -1: math.MinInt64} {
		c.Grant(id, ttl)
	}
	harness.Call(c.Case, c.KV.Put, &pb.PutRequest{Key: []byte{0}, Lease: math.MinInt64})
	harness.Call(c.Case, c.KV.Compact, &pb.CompactionRequest{Revision: 0, Physical: true})
	auth := pb.NewAuthClient(c.Conn)
	const name = "\x00\n\u2028"
	harness.Call(c.Case, auth.UserAdd, &pb.AuthUserAddRequest{Name: name, Options: &authpb.UserAddOptions{NoPassword: true}})
	harness.Call(c.Case, auth.RoleAdd, &pb.AuthRoleAddRequest{Name: name})
	harness.Call(c.Case, auth.UserGrantRole, &pb.AuthUserGrantRoleRequest{User: name, Role: name})
	harness.Call(c.Case, auth.RoleGrantPermission, &pb.AuthRoleGrantPermissionRequest{Name: name, Perm: &authpb.Permission{PermType: 99, Key: []byte{0xff}}})
	for _, kind := range []pb.AlarmType{-1, 99} {
		harness.Call(c.Case, c.Maintenance.Alarm, &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: math.MaxUint64, Alarm: kind})
	}
}

func TestServerStartsWithUnusualValuesStoredByEtcd(t *testing.T) {
	harness.NeedsEtched(t)
	t.Parallel()
	const learners = "--max-learners=9"
	source := sourceOf(t, harness.Etcd, learners)
	source.Put("a", "1")
	storeUnusualMembers(source)
	storeUnusualRows(source)
	want := harness.Call(source.Case, source.Cluster.MemberList, &pb.MemberListRequest{}).Members
	source.Server.Stop(t)

	server := harness.Start(t, harness.Etched, learners, "--data-dir", source.Server.DataDir)
	server.Kill()
	server.Restart(t)
	requireKey(t, server, "a")
	require.Regexp(t, "ignored an invalid peer URL.* ETCDCTL_ENDPOINTS=MEMBER_URL etcdctl member update", server.Log())
	c := caseOn(t, server)
	got := harness.Call(c.Case, c.Cluster.MemberList, &pb.MemberListRequest{}).Members
	require.Len(t, got, len(want))
	for i, member := range got {
		require.Equal(t, want[i].PeerURLs, member.PeerURLs)
	}
	server.Stop(t)
	server.RestartWith(t, "--force-new-cluster")
	requireKey(t, server, "a")
}

func TestNonUTF8RoleFromOlderEtcdKeepsPermissions(t *testing.T) {
	harness.NeedsEtched(t)
	needs(t, older[0])
	t.Parallel()
	source := sourceOf(t, older[0])
	source.Put("a", "1")
	source.Must("user", "add", "root:secret")
	source.Must("user", "grant-role", "root", "root")
	source.Must("user", "add", "alice:word")
	// The current client refuses to send such a name.
	send := func(method string, fields ...string) {
		var request, response []byte
		for i, field := range fields {
			request = protowire.AppendString(protowire.AppendTag(request, protowire.Number(i+1), protowire.BytesType), field)
		}
		require.NoError(t, source.Conn.Invoke(source.Context(), "/etcdserverpb.Auth/"+method, request, &response, grpc.ForceCodec(harness.BytesCodec{})))
	}
	const role, mayReadA = "caf\xe9", "\x12\x01a"
	send("RoleAdd", role)
	send("RoleGrantPermission", role, mayReadA)
	send("UserGrantRole", "alice", role)
	source.Must("auth", "enable")
	source.Server.Stop(t)

	server := harness.Start(t, harness.Etched, "--bcrypt-cost", "4", "--data-dir", source.Server.DataDir)
	// This writes the user's row again.
	caseOn(t, server).Must("--user=root:secret", "user", "grant-role", "alice", "root")
	caseOn(t, server).Must("--user=root:secret", "user", "revoke-role", "alice", "root")
	server.Stop(t)
	server.Restart(t)
	c := caseOn(t, server)
	login := harness.Call(c.Case, pb.NewAuthClient(c.Conn).Authenticate, &pb.AuthenticateRequest{Name: "alice", Password: "word"})
	alice := metadata.AppendToOutgoingContext(c.Context(), "token", login.Token)
	_, err := c.KV.Range(alice, &pb.RangeRequest{Key: []byte("a")})
	require.NoError(t, err)
	_, err = c.KV.Range(alice, &pb.RangeRequest{Key: []byte("b")})
	require.Equal(t, codes.PermissionDenied, status.Code(err))
}
