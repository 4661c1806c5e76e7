package proxies

import (
	"context"
	"fmt"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	. "etched.local/compat-tests/support/harness"
)

// The progress response must arrive between two probes.
//
//test:timed
func TestProxyFailsOverFromPartitionedMember(t *testing.T) {
	NeedsEtched(t)
	each(t, func(t *testing.T, kind Kind) {
		cluster := PrepareCluster(t, []Kind{kind, kind, kind})
		relays := cluster.Relay(t)
		cluster.Begin(t)
		var endpoints []string
		for _, s := range cluster.Members {
			endpoints = append(endpoints, s.Client)
		}
		proxy := StartProxy(t, Etched, "grpc-proxy", "--endpoints="+strings.Join(endpoints, ","))
		ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
		defer cancel()
		client := connect(t, proxy.Address)
		put(t, client, "before", "v")
		// A watch from a revision is not shared before its first event, so each client has a stream to the next member.
		var watches []clientv3.WatchChan
		for range 6 {
			watch := connect(t, proxy.Address).Watch(ctx, "news", clientv3.WithRev(1), clientv3.WithCreatedNotify())
			require.True(t, (<-watch).Created)
			watches = append(watches, watch)
		}

		// These watches are quiet, and their start is compacted. Some of them share a watch.
		var quiet []clientv3.WatchChan
		for n := range 9 {
			watch := connect(t, proxy.Address).Watch(ctx, fmt.Sprint("key", min(n, 5)), clientv3.WithCreatedNotify())
			require.True(t, (<-watch).Created)
			quiet = append(quiet, watch)
		}
		// The first watches catch up before the compaction.
		put(t, client, "news", "v")
		for _, watch := range watches {
			require.Len(t, (<-watch).Events, 1)
		}
		isolated := cluster.Members[0]
		isolatedClient := connect(t, isolated.Client)
		_, err := isolatedClient.Compact(ctx, put(t, isolatedClient, "before", "v"))
		require.NoError(t, err)
		// Each member applies the revision before the cut.
		for _, s := range cluster.Members {
			_, err := connect(t, s.Client).Get(ctx, "before")
			require.NoError(t, err)
		}

		status, err := isolatedClient.Status(ctx, isolated.Client)
		require.NoError(t, err)
		relays[isolated].Stop()
		for _, s := range cluster.Members[1:] {
			relays[s].Refuse(status.Header.MemberId)
		}
		Within(t, 30*time.Second, "the proxy notices", func() bool {
			lines := strings.Split(proxy.Log(), "\n")
			for _, line := range lines {
				if strings.Contains(line, "an endpoint has no leader") && strings.Contains(line, isolated.Client) {
					return true
				}
			}
			return false
		})
		for _, s := range cluster.Members[1:] {
			direct := connect(t, s.Client)
			Within(t, 30*time.Second, "a leader of the others", func() bool {
				attemptCtx, cancel := context.WithTimeout(ctx, 2*time.Second)
				defer cancel()
				_, err := direct.Put(attemptCtx, "between", "v")
				return err == nil
			})
		}
		for n := range 12 {
			_, err := client.Put(ctx, fmt.Sprint("key", n), "v")
			require.NoError(t, err)
		}
		put(t, client, "news", "v")
		for _, watch := range watches {
			require.Len(t, (<-watch).Events, 1)
		}
		for _, watch := range quiet {
			// The proxy does not ask etcd for progress, so it reports the compaction there.
			if response := <-watch; !isolated.Real() || response.CompactRevision == 0 {
				require.Len(t, response.Events, 1)
			}
		}
	})
}

// An unanswered renewal retires the connection that the probes use.
//
//test:long
func TestProxyMovesWatchesOffFrozenMemberDuringKeepAlives(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, []Kind{Etched, Etched, Etched}).Members
	proxy := StartProxy(t, Etched, "grpc-proxy", "--endpoints="+members[0].Client+","+members[1].Client+","+members[2].Client)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	client, direct := connect(t, proxy.Address), connect(t, members[1].Client)
	put(t, client, "before", "v")
	var watches []clientv3.WatchChan
	for range 6 {
		watch := connect(t, proxy.Address).Watch(ctx, "news", clientv3.WithRev(1), clientv3.WithCreatedNotify())
		require.True(t, (<-watch).Created)
		watches = append(watches, watch)
	}
	require.NoError(t, syscall.Kill(members[0].Pid(), syscall.SIGSTOP))
	defer members[0].Kill()
	for lease := range clientv3.LeaseID(6) {
		go client.KeepAliveOnce(ctx, lease+1)
	}
	Within(t, time.Minute, "a write at the others", func() bool {
		_, err := direct.Put(ctx, "news", "v")
		return err == nil
	})
	for _, watch := range watches {
		require.NotEmpty(t, (<-watch).Events)
	}
}
