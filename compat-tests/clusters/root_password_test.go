package clusters

import (
	"fmt"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	. "etched.local/compat-tests/support/harness"
)

const rootPassword = "ETCD_ROOT_PASSWORD=secret"

// requireOnlyRootReads checks that a member keeps "key" from anonymous clients.
func requireOnlyRootReads(t *testing.T, member *Server) {
	t.Helper()
	s, key := dialServices(t, member), &pb.RangeRequest{Key: []byte("key"), Serializable: true}
	require.ErrorIs(t, asked(s.Range, key)(soon(t)), rpctypes.ErrGRPCUserEmpty)
	require.Len(t, mustCall(t, s.login(t, "root"), s.Range, key).Kvs, 1)
}

func TestRootPasswordEnablesAuthenticationAfterRestore(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	file := saveSnapshot(t, setup{}.start(t, 1).Members[0])
	for size, u := range map[int]setup{1: {byEtcdutl: true}, 3: {}} {
		t.Run(fmt.Sprint(size), func(t *testing.T) {
			cluster := PrepareCluster(t, slices.Repeat([]Kind{Etched}, size), "--bcrypt-cost=4", StableLeader)
			for _, s := range cluster.Members {
				s.SetEnv(rootPassword)
				u.restore(t, cluster, s, file)
			}
			for _, s := range cluster.Members {
				awaitLine(t, s, "ready to serve client requests")
				requireOnlyRootReads(t, s)
			}
		})
	}
}

func TestMemberWithRootPasswordExitsUntilItsClusterHasAuthentication(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := setup{}.start(t, 3, "--bcrypt-cost=4").Members
	lead(t, members, members[0])
	first, last := dialServices(t, members[0]), members[2]
	last.Stop(t)
	last.SetEnv(rootPassword)
	require.Contains(t, last.Refused(t), "To keep anonymous access, remove ETCD_ROOT_PASSWORD")
	require.Equal(t, 1, last.Ended(t))
	require.Empty(t, mustCall(t, soon(t), first.UserList, &pb.AuthUserListRequest{}).Users)

	// The member's own store still has no users.
	first.addUsers(t)
	first.enableAuth(t)
	last.Restart(t)
	requireOnlyRootReads(t, last)
}

func TestRootPasswordDoesNotEnableAuthenticationForAnotherRootUser(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	s := Start(t, Etched, "--bcrypt-cost=4")
	put(t, client(t, s), "key", "v")
	mustCall(t, soon(t), dialServices(t, s).UserAdd, &pb.AuthUserAddRequest{Name: "root", Password: "forgotten"})
	s.Stop(t)
	s.SetEnv(rootPassword)
	require.Contains(t, s.Refused(t), "To keep anonymous access, remove ETCD_ROOT_PASSWORD")
}
