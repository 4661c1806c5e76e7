package clusters

import (
	"context"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	. "etched.local/compat-tests/support/harness"
)

// jwtKey returns a key file, and the flag that uses it.
func jwtKey(t *testing.T) (file, flag string) {
	file = filepath.Join(t.TempDir(), "key")
	require.NoError(t, os.WriteFile(file, []byte("a key"), 0o600))
	return file, "--auth-token=jwt,sign-method=HS256,ttl=1h,priv-key=" + file
}

func TestJWTEndsWithItsUsersPasswordOrExistence(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	_, flag := jwtKey(t)
	members := StartCluster(t, []Kind{Etched, Etcd}, flag, "--bcrypt-cost=4", StableLeader).Members
	s, etcd := dialServices(t, members[0]), dialServices(t, members[1])
	s.addUsers(t)
	root, admin, app, fromEtcd := s.enableAuth(t), s.login(t, "admin"), s.login(t, "app"), etcd.login(t, "root")
	calls := s.localCalls()
	delete(calls, "Watch")
	calls["UserList"] = asked(s.UserList, &pb.AuthUserListRequest{})
	calls["LeaseGrant"] = asked(s.LeaseGrant, &pb.LeaseGrantRequest{TTL: 600})
	calls["MemberList"] = asked(s.MemberList, &pb.MemberListRequest{})
	calls["Status"] = asked(s.Status, &pb.StatusRequest{})
	requireResult := func(token context.Context, expected error) {
		t.Helper()
		for name, call := range calls {
			assert.ErrorIs(t, call(token), expected, name)
		}
	}
	mustCall(t, admin, etcd.RoleAdd, &pb.AuthRoleAddRequest{Name: "other"})
	mustCall(t, admin, s.UserGrantRole, &pb.AuthUserGrantRoleRequest{User: "admin", Role: "other"})
	requireResult(admin, nil)

	mustCall(t, root, etcd.UserChangePassword, &pb.AuthUserChangePasswordRequest{Name: "admin", Password: "secret"})
	mustCall(t, root, s.UserDelete, &pb.AuthUserDeleteRequest{Name: "app"})
	requireResult(admin, rpctypes.ErrGRPCInvalidAuthToken)
	requireResult(app, rpctypes.ErrGRPCInvalidAuthToken)
	mustCall(t, root, s.UserAdd, &pb.AuthUserAddRequest{Name: "app", Password: "secret"})
	mustCall(t, root, s.UserGrantRole, &pb.AuthUserGrantRoleRequest{User: "app", Role: "root"})
	requireResult(app, rpctypes.ErrGRPCInvalidAuthToken)
	requireResult(root, nil)
	requireResult(fromEtcd, nil)
}

func TestLaggingMemberAcceptsJWTOfNewUser(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	_, flag := jwtKey(t)
	c := startLaggingCluster(t, flag)
	root := c.follower.enableAuth(t)
	c.lag(t, root)
	mustCall(t, root, c.leader.UserAdd, &pb.AuthUserAddRequest{Name: "new", Password: "secret"})
	token, result := c.leader.login(t, "new"), make(chan error, 1)
	started := func() float64 { return Metric(t, c.members[2], "grpc_server_started_total") }
	before := started()
	go func() { result <- asked(c.follower.Status, &pb.StatusRequest{})(token) }()
	Eventually(t, "the arrival of the call", func() bool { return started() > before })
	c.narrow(0)
	require.NoError(t, <-result)
}

func TestSnapshotInstallKeepsKeysWhoseFilesAreUnusable(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	key, flag := jwtKey(t)
	authority := NewAuthority(t)
	members, relays := behindRelays(t, threeEtched, 0, flag, "--peer-trusted-ca-file="+authority.File,
		StableLeader, "--snapshot-catchup-entries=5", "--bcrypt-cost=4")
	last, lastID := dialServices(t, members[2]), id(t, members[2])
	last.addUsers(t)
	root := last.enableAuth(t)
	require.NoError(t, os.Remove(key))
	require.NoError(t, os.Remove(authority.File))
	rejoinBySnapshot(t, root, members, partition(t, relays, members[2], lastID))
	mustCall(t, last.login(t, "admin"), last.UserList, &pb.AuthUserListRequest{})
}
