package clusters

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	. "etched.local/compat-tests/support/harness"
)

func TestEveryMemberListsKeysOfLargeLease(t *testing.T) {
	t.Parallel()
	members := StartCluster(t, []Kind{Etched, Etched, Etched}, StableLeader).Members
	first := client(t, members[0])
	put(t, first, "ready", "v")
	lease, err := first.Grant(soon(t), 600)
	require.NoError(t, err)
	const keys = 10
	for number := range keys {
		_, err := first.Put(soon(t), fmt.Sprint(number, strings.Repeat("k", 500_000)), "", clientv3.WithLease(lease.ID))
		require.NoError(t, err)
	}
	for _, member := range members {
		response, err := client(t, member).TimeToLive(soon(t), lease.ID, clientv3.WithAttachedKeys())
		require.NoError(t, err, member.Name())
		require.Equal(t, keys, len(response.Keys), member.Name())
	}
}

// The member hears it from both sides of a handshake: as a server when a peer calls, and as a client when it calls.
func TestMemberWithDisallowedCNLogsPeerTLSAlert(t *testing.T) {
	t.Parallel()
	authority := NewAuthority(t)
	allowed, other := authority.Sign(t, "good"), authority.Sign(t, "other")
	for _, kind := range []Kind{Etcd, Etched} {
		t.Run(string(kind), func(t *testing.T) {
			t.Parallel()
			cluster := PrepareCluster(t, []Kind{kind, kind, kind}, "--peer-cert-file="+allowed.CertFile, "--peer-key-file="+allowed.KeyFile,
				"--peer-trusted-ca-file="+authority.File, "--peer-client-cert-auth", "--peer-cert-allowed-cn=good")
			refused := cluster.Members[2]
			cluster.BeginWithout(t, refused)
			refused.Launch(t, "--initial-cluster", cluster.Initial(), "--peer-cert-file="+other.CertFile, "--peer-key-file="+other.KeyFile)
			for _, message := range []string{"rejected connection on peer endpoint", "prober detected unhealthy status"} {
				Within(t, time.Minute, message, func() bool {
					return strings.Contains(fmt.Sprint(refused.Lines(message)), "remote error: tls: bad certificate")
				})
			}
		})
	}
}
