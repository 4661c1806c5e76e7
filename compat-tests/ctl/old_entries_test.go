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
	eachRelease(t, []harness.Kind{etcd34}, func(t *testing.T, kind harness.Kind) {
		cluster := harness.StartCluster(t, []harness.Kind{kind}, "--bcrypt-cost=4")
		old := cluster.Members[0]
		awaitClusterVersion(t, cluster.Members, kind)
		c := caseOn(t, old)
		c.Must("user", "add", "alice:former")
		_, err := pb.NewAuthClient(c.Conn).UserChangePassword(c.Context(), &pb.AuthUserChangePasswordRequest{Name: "alice", Password: "secret"})
		require.NoError(t, err)
		populate(c)
		c.Must(asRoot, "put", "last", "v")
		old.Stop(t)
		old.Kind = etcd35
		old.Restart(t)
		awaitClusterVersion(t, cluster.Members, etcd35)
		own := cluster.Prepare(t, harness.Etched)
		caseOn(t, old).Must(asRoot, "member", "add", own.Name(), "--peer-urls="+own.PeerURL())
		cluster.Join(t, own)
		want, c := holdings(t, old), caseOn(t, own)
		_, err = c.KV.Range(c.Context(), &pb.RangeRequest{Key: []byte("last")})
		require.ErrorContains(t, err, "user name is empty")
		require.Equal(t, want, holdings(t, own))
		c.as("alice")
	})
}
