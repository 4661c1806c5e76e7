package clusters

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	. "etched.local/compat-tests/support/harness"
)

// rejoinBySnapshot writes until the last member needs a snapshot, reconnects it, and waits until it serves a read with ctx.
func rejoinBySnapshot(t *testing.T, ctx context.Context, members []*Server, reconnect func()) {
	t.Helper()
	first, last := dialServices(t, members[0]), dialServices(t, members[2])
	for range 3 {
		// A leader keeps the entries that its store's file lacks. Hash writes them to that file.
		succeeds(t, ctx, first.Hash, &pb.HashRequest{})
		for range 10 {
			succeeds(t, ctx, first.Put, &pb.PutRequest{Key: []byte("k")})
		}
	}
	reconnect()
	Within(t, time.Minute, "a read after a snapshot", func() bool {
		return hasSnapshot(members[2]) && asked(last.Range, &pb.RangeRequest{Key: []byte("k")})(ctx) == nil
	})
}

func TestASnapshotEndsOnlyTheTokensOfChangedUsers(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members, relays := behindRelays(t, threeEtched, 0, StableLeader, "--snapshot-catchup-entries=5", "--bcrypt-cost=4")
	first, last, lastID := dialServices(t, members[0]), dialServices(t, members[2]), id(t, members[2])
	last.addUsers(t)
	root, admin, app := last.enableAuth(t), last.login(t, "admin"), last.login(t, "app")
	reconnect := separate(t, relays, members[2], lastID)
	succeeds(t, root, first.UserChangePassword, &pb.AuthUserChangePasswordRequest{Name: "admin", Password: "new"})
	succeeds(t, root, first.UserDelete, &pb.AuthUserDeleteRequest{Name: "app"})
	rejoinBySnapshot(t, root, members, reconnect)
	for _, former := range []context.Context{admin, app} {
		require.ErrorIs(t, asked(last.Range, &pb.RangeRequest{Key: []byte("k")})(former), rpctypes.ErrGRPCInvalidAuthToken)
	}
}

func TestACallThatASnapshotEndsLosesItsKeyUnlessItMayBeRepeated(t *testing.T) {
	t.Parallel()
	for _, second := range []Kind{Etched, Etcd} {
		t.Run("beside "+string(second), func(t *testing.T) {
			t.Parallel()
			NeedsEtched(t)
			members, relays := behindRelays(t, []Kind{Etched, second, Etched}, 0, StableLeader, "--snapshot-catchup-entries=5")
			queued := func(name string) *lockQueue {
				q := newLockQueue(t, members[0], name)
				q.wait(members[2])
				return q
			}
			abandoned, winner, waiter := queued("lock"), queued("won"), queued("waits")
			reconnect := separate(t, relays, members[2], id(t, members[2]))
			winner.release()
			won, _ := winner.call(members[1], winner.waiter)
			require.NoError(t, <-won)
			waiter.call(members[1], waiter.waiter)
			Eventually(t, "a repeated call that waits", func() bool { return Metric(t, members[1], "etcd_debugging_mvcc_watcher_total") > 0 })
			rejoinBySnapshot(t, t.Context(), members, reconnect)
			Within(t, time.Minute, "the deletion of a key that nobody wants", func() bool { return abandoned.version() == 0 })
			// A further call waits for the cleanup of this member. It would create a deleted key again.
			waiter.wait(members[2])
			won, _ = winner.call(members[2], winner.waiter)
			require.NoError(t, <-won)
			require.Greater(t, waiter.version(), int64(1))
			require.Greater(t, winner.version(), int64(1))
		})
	}
}

func TestALockThatASnapshotEndsLosesItsKeyWhileAnotherMemberIsDown(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members, relays := behindRelays(t, threeEtched, 0, StableLeader, "--snapshot-catchup-entries=5", "--strict-reconfig-check=false")
	neverStarted := &pb.MemberAddRequest{PeerURLs: []string{"http://" + FreePort(t)}, IsLearner: true}
	succeeds(t, soon(t), dialServices(t, members[0]).MemberAdd, neverStarted)
	var queues []*lockQueue
	for _, name := range []string{"lock", "election", "released-lock"} {
		q := newLockQueue(t, members[0], name)
		q.wait(members[2])
		queues = append(queues, q)
	}
	reconnect := separate(t, relays, members[2], id(t, members[2]))
	queues[2].release()
	rejoinBySnapshot(t, t.Context(), members, reconnect)
	for _, q := range []*lockQueue{queues[0], queues[2]} {
		Eventually(t, "the deletion of the key of "+q.name, func() bool { return q.version() == 0 })
	}
	require.NotZero(t, queues[1].version(), "the silent member may be an etcd at which the Campaign was repeated")
}
