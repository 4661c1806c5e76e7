package ctl

// Entries that one release has written, and another one applies much later.

import (
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etched.local/compat-tests/support/harness"
)

func TestNewMemberAppliesEtcd34UserEntriesFromLog(t *testing.T) {
	needs(t, etcd35)
	harness.EachKind(t, []harness.Kind{etcd34}, func(t *testing.T, kind harness.Kind) {
		cluster := harness.StartCluster(t, []harness.Kind{kind}, "--bcrypt-cost=4")
		etcdMember := cluster.Members[0]
		awaitClusterVersion(t, cluster.Members, kind)
		c := caseOn(t, etcdMember)
		c.Must("user", "add", "alice:former")
		_, err := pb.NewAuthClient(c.Conn).UserChangePassword(c.Context(), &pb.AuthUserChangePasswordRequest{Name: "alice", Password: "secret"})
		require.NoError(t, err)
		populate(c)
		c.Must(asRoot, "put", "last", "v")
		etcdMember.Stop(t)
		etcdMember.Kind = etcd35
		etcdMember.Restart(t)
		awaitClusterVersion(t, cluster.Members, etcd35)
		etchedMember := cluster.Prepare(t, harness.Etched)
		caseOn(t, etcdMember).Must(asRoot, "member", "add", etchedMember.Name(), "--peer-urls="+etchedMember.PeerURL())
		cluster.Join(t, etchedMember)
		want, c := storedState(t, etcdMember), caseOn(t, etchedMember)
		_, err = c.KV.Range(c.Context(), &pb.RangeRequest{Key: []byte("last")})
		require.ErrorContains(t, err, "user name is empty")
		require.Equal(t, want, storedState(t, etchedMember))
		c.as("alice")
	})
}
