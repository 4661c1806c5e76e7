package clusters

import (
	"context"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	. "etched.local/compat-tests/support/harness"
)

func TestAllMembersAreUnhealthyWhileQuorumDisksHang(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, threeEtched, StableLeader).Members
	first := leader(t, members)
	var resumes []func()
	for _, s := range without(members, first) {
		resume := sync.OnceFunc(hang(t, s, "log"))
		defer resume()
		resumes = append(resumes, resume)
	}
	_, err := client(t, first).Put(soon(t), "k", "v")
	require.Error(t, err)
	for _, s := range members {
		Within(t, time.Minute, "an impaired member", func() bool { return strings.Contains(httpBody(s, "/metrics"), `reason="stalled",state="impaired"`) })
		require.Contains(t, httpBody(s, "/health"), `"health":"false"`)
		require.False(t, isReady(s))
		require.Equal(t, "ok\n", httpBody(s, "/livez"), "a restart cures no disk")
	}
	for _, resume := range resumes {
		resume()
	}
	for _, s := range members {
		awaitReady(t, s)
	}
}

func TestAbandonedRequestsAreCountedInMetrics(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, []Kind{Etched, Etched}).Members
	c := client(t, members[0])
	put(t, c, "k", "v")
	members[1].Kill()
	for name, call := range map[string]func(context.Context) error{
		"etcd_server_proposals_failed_total":  func(ctx context.Context) error { _, err := c.Put(ctx, "k", "v"); return err },
		"etcd_server_slow_read_indexes_total": func(ctx context.Context) error { _, err := c.Get(ctx, "k"); return err },
	} {
		before := Metric(t, members[0], name)
		Eventually(t, name, func() bool {
			shortCtx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			require.Error(t, call(shortCtx))
			return Metric(t, members[0], name) > before
		})
	}
}

func TestSingleMemberClusterWarnsIfFlagsListOtherMembers(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	const warning = "this data directory is a cluster of its own"
	cluster := StartCluster(t, []Kind{Etched})
	s := cluster.Members[0]
	require.NotContains(t, s.Log(), warning)
	s.Stop(t)
	s.RestartWith(t, "--initial-cluster="+cluster.Initial()+",other=http://"+FreePort(t))
	require.Contains(t, s.Log(), warning)
}
