package clusters

import (
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	. "etched.local/compat-tests/support/harness"
)

// withStrayLease moves two of three members from etcd to etched. Only the first member has the returned lease.
func withStrayLease(t *testing.T) ([]*Server, clientv3.LeaseID) {
	t.Helper()
	t.Parallel()
	NeedsEtched(t)
	source := Start(t, Etcd)
	put(t, client(t, source), "key", "v")
	plain := saveSnapshot(t, source)
	lease, err := client(t, source).Grant(soon(t), 3600)
	require.NoError(t, err)
	cluster := PrepareCluster(t, []Kind{Etched, Etched, Etcd}, StableLeader)
	members := cluster.Members
	for i, file := range []string{saveSnapshot(t, source), plain, plain} {
		RunTool(t, "etcdutl", "snapshot", "restore", file, "--name", members[i].Name(), "--data-dir", members[i].DataDir,
			"--initial-cluster", cluster.Initial(), "--initial-advertise-peer-urls", members[i].PeerURL())
	}
	cluster.Begin(t)
	awaitLine(t, members[0], "another member has different leases")
	awaitLine(t, members[1], "another member has different leases")
	return members, lease.ID
}

func TestDivergentLeaseLogsWarningWithoutAlarm(t *testing.T) {
	members, lease := withStrayLease(t)
	members[2].Stop(t)
	members[2].Kind = Etched
	members[2].Restart(t)
	// A running member would learn of that move only after half a minute.
	members[0].Stop(t)
	members[0].Restart(t)
	put(t, client(t, members[0]), "key", "moved")
	// The first member has then been compared with a quorum that differs from it.
	Within(t, 4*Deadline, "a warning for each member", func() bool { return len(members[0].Lines("another member has different leases")) == 2 })
	_, err := client(t, members[0]).Revoke(soon(t), lease)
	require.NoError(t, err)
	putKeys(t, members, 3)
	sameHash(t, members)
	require.Empty(t, alarms(t, members[0]))
	for _, s := range members {
		require.NotContains(t, s.Log(), "different data")
		require.NotContains(t, s.Log(), "its data differ")
	}
}

func TestKeyOnDivergentLeaseRaisesAlarm(t *testing.T) {
	members, lease := withStrayLease(t)
	put(t, client(t, members[0]), "key", "before")
	_, err := client(t, members[0]).Put(soon(t), "key", "only here", clientv3.WithLease(lease))
	require.NoError(t, err)
	Within(t, 4*Deadline, "the alarm", func() bool { return len(alarms(t, members[0])) > 0 })
}
