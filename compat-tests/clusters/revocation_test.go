package clusters

import (
	"regexp"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	. "etched.local/compat-tests/support/harness"
)

// The revoked member has no list, so only the others can end the connections, including those that they opened.
func TestRevokedMemberLosesAllItsConnections(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	ca := NewAuthority(t)
	stolen := ca.Sign(t, "stolen")
	cluster := PrepareCluster(t, threeEtched, append(withPeerTLS(ca.Sign(t, "peer"), ca.File), "--peer-crl-file="+ca.Revoke(t))...)
	kept := cluster.Members[:2]
	revoked := cluster.Members[2]
	cluster.BeginWithout(t, revoked)
	revoked.Launch(t, append(withPeerTLS(stolen, ca.File), "--peer-crl-file=", "--initial-cluster="+cluster.Initial())...)
	outsider := client(t, revoked)
	put(t, outsider, "k", "before")
	lead(t, cluster.Members, kept[0])

	ca.Revoke(t, stolen)
	for _, s := range kept {
		Eventually(t, "the member closes connections", func() bool { return len(s.Lines("closing connections whose")) >= 2 })
	}
	put(t, client(t, kept[1]), "k", "after")
	Eventually(t, "the revoked member has no leader", func() bool {
		return regexp.MustCompile(`(?m)^etcd_server_has_leader 0`).MatchString(httpBody(revoked, "/metrics"))
	})
	stale, err := outsider.Get(soon(t), "k", clientv3.WithSerializable())
	require.NoError(t, err)
	require.Equal(t, "before", string(stale.Kvs[0].Value))

	ca.Revoke(t)
	put(t, outsider, "k", "again")
}
