package clusters

import (
	"context"
	"fmt"
	"net/http"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	. "etched.local/compat-tests/support/harness"
)

// leaderSeenBy is the id of the leader that a member knows.
func leaderSeenBy(t *testing.T, c *clientv3.Client, s *Server) uint64 {
	t.Helper()
	status, err := c.Status(soon(t), s.Client)
	require.NoError(t, err)
	return status.Leader
}

// Apply waits like this when it reads a store whose disk does not answer.
//
//test:timed
func TestLeaderWithHungApplyKeepsServingThenTransfersLeadership(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, []Kind{Etched, Etched, Etched}).Members
	oldLeader := leader(t, members)
	others, oldID := without(members, oldLeader), id(t, oldLeader)
	follower := client(t, others[0])
	lease := leased(t, follower)
	get(t, client(t, oldLeader), "leased", "v")
	resume := hang(t, oldLeader, "apply")
	writes := 0
	Within(t, time.Minute, "another leader", func() bool {
		put(t, follower, "key", "v")
		renewed(t, []*clientv3.Client{follower}, lease)
		writes++
		current := leaderSeenBy(t, follower, others[0])
		return current != 0 && current != oldID
	})
	resume()
	require.Greater(t, writes, 2, "writes and renewals go on under the old leader")
	awaitLine(t, oldLeader, "apply has made no progress")
	get(t, client(t, oldLeader), "leased", "v")
	sameHash(t, members)
}

// A network thread waits like this when it reads a store whose disk does not answer.
//
//test:timed
func TestLeaseSurvivesRenewalStalledOnNetworkThread(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	server := Start(t, Etched)
	c := client(t, server)
	lease, err := c.Grant(soon(t), leaseSeconds)
	require.NoError(t, err)
	// The thread notices a first lease within a second.
	var response *clientv3.LeaseKeepAliveResponse
	for start := time.Now(); time.Since(start) < time.Second; {
		response, err = c.KeepAliveOnce(soon(t), lease.ID)
		require.NoError(t, err)
	}
	resume := hang(t, server, "network-0")
	done := make(chan error, 1)
	go func() {
		response, err = c.KeepAliveOnce(soon(t), lease.ID)
		done <- err
	}()
	// This is the slow disk. It takes longer than the lease lasts.
	time.Sleep((leaseSeconds + 2) * time.Second)
	resume()
	require.NoError(t, <-done)
	require.EqualValues(t, leaseSeconds, response.TTL)
}

func TestMemberMissingAcknowledgedEntriesDoesNotRejoin(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	// With a long election timeout, the leader stays. Another one would not know what the member has acknowledged.
	members := StartCluster(t, []Kind{Etched, Etched, Etched}, "--election-timeout=5000").Members
	first := leader(t, members)
	returning, writer := without(members, first)[0], client(t, first)
	backID, older := id(t, returning), t.TempDir()
	returning.Stop(t)
	require.NoError(t, os.CopyFS(older, os.DirFS(returning.DataDir)))
	returning.Restart(t)
	// Without the third member, a write shows that the leader has the acknowledgement of this one.
	third := without(without(members, first), returning)[0]
	third.Stop(t)
	put(t, writer, "key", "v")
	third.Restart(t)
	returning.Stop(t)
	require.NoError(t, os.RemoveAll(returning.DataDir))
	require.NoError(t, os.CopyFS(returning.DataDir, os.DirFS(older)))

	returning.Launch(t)
	requireStandby(t, returning, "lost-entries records", fmt.Sprintf("etcdctl member remove %x", backID))
	require.Contains(t, returning.Log(), "but its raft log ends at")
	returning.Kill()
	get(t, writer, "key", "v")

	// No leader is left that could notice the loss.
	first.Kill()
	third.Kill()
	returning.Launch(t)
	requireStandby(t, returning, "lost-entries records")
	returning.Kill()
	require.Contains(t, returning.Refused(t, "--feature-gates=SelfRepair=false"), "lost-entries records")
	require.Equal(t, 1, returning.Ended(t))
	returning.RestartWith(t, "--force-new-cluster")
	put(t, client(t, returning), "key", "alone")
}

func TestNoSpaceAlarmIsVisibleOnceWriteIsRejected(t *testing.T) {
	t.Parallel()
	for _, kind := range []Kind{Etcd, Etched} {
		t.Run(string(kind), func(t *testing.T) {
			t.Parallel()
			members := StartCluster(t, []Kind{kind, kind, kind}, StableLeader, "--quota-backend-bytes", fmt.Sprint(1<<20)).Members
			follower := without(members, leader(t, members))[0]
			c, value := client(t, follower), strings.Repeat("v", 1<<20)
			for range 10 {
				ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
				_, err := c.Put(ctx, "key", value)
				cancel()
				require.ErrorIs(t, err, rpctypes.ErrNoSpace)
				require.Equal(t, http.StatusServiceUnavailable, HTTPStatus(follower.URL()+"/health?serializable=true"))
				_, err = c.AlarmDisarm(soon(t), &clientv3.AlarmMember{})
				require.NoError(t, err)
			}
		})
	}
}

// Apply and the leader's expiry of leases both need the index and the lessor.
func TestLeasesExpireWhileTransactionsOverwriteManyKeys(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, []Kind{Etched, Etched, Etched}).Members
	c := client(t, leader(t, members))
	var puts []clientv3.Op
	for i := range 100 {
		puts = append(puts, clientv3.OpPut(fmt.Sprint("key/", i), "v"))
	}
	for i := range 100 {
		lease, err := c.Grant(soon(t), int64(2+i%GateOrAll(3, 8)))
		require.NoError(t, err)
		_, err = c.Txn(soon(t)).Then(puts...).Commit()
		require.NoError(t, err, "after lease %x", lease.ID)
	}
	for start := time.Now(); ; {
		require.Less(t, time.Since(start), 2*time.Minute, "the leases do not expire")
		for range 10 {
			_, err := c.Txn(soon(t)).Then(puts...).Commit()
			require.NoError(t, err)
		}
		remaining, err := c.Leases(soon(t))
		require.NoError(t, err)
		if len(remaining.Leases) == 0 {
			break
		}
	}
	sameHash(t, members)
}
