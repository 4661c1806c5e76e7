package clusters

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	electionpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lockpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"

	. "etched.local/compat-tests/support/harness"
)

// startPartitionable starts a cluster that its first member leads. cutOff separates the last member from the others.
func startPartitionable(t *testing.T, kinds ...Kind) (members []*Server, cutOff func() (reconnect func())) {
	t.Helper()
	NeedsEtched(t)
	members, relays := behindRelays(t, kinds, 0)
	last := members[len(members)-1]
	return members, func() func() {
		lead(t, members, members[0])
		return partition(t, relays, last, id(t, last))
	}
}

// partition cuts a member off from all others.
func partition(t *testing.T, relays map[*Server]*PeerRelay, member *Server, memberID uint64) (reconnect func()) {
	relays[member].Stop()
	for s, r := range relays {
		if s != member {
			r.Refuse(memberID)
		}
	}
	return func() {
		relays[member].Start(t)
		for _, r := range relays {
			r.Heal()
		}
	}
}

// lockQueue is a lock, or an election, that one lease holds and another one wants.
type lockQueue struct {
	*testing.T
	observer       *clientv3.Client
	name           string
	holder, waiter clientv3.LeaseID
}

var queueNames = []string{"lock", "election"}

func newLockQueue(t *testing.T, s *Server, name string) *lockQueue {
	t.Helper()
	q := &lockQueue{T: t, observer: client(t, s), name: name}
	for _, id := range []*clientv3.LeaseID{&q.holder, &q.waiter} {
		lease, err := q.observer.Grant(soon(t), 600)
		require.NoError(t, err)
		*id = lease.ID
	}
	acquired, _ := q.call(s, q.holder)
	require.NoError(t, <-acquired)
	return q
}

func (q *lockQueue) call(s *Server, lease clientv3.LeaseID) (<-chan error, context.CancelFunc) {
	ctx, cancel := context.WithTimeout(q.Context(), time.Minute)
	conn, done := s.Dial(q.T), make(chan error, 1)
	go func() {
		var err error
		if name := []byte(q.name); strings.HasSuffix(q.name, "lock") {
			_, err = lockpb.NewLockClient(conn).Lock(ctx, &lockpb.LockRequest{Name: name, Lease: int64(lease)})
		} else {
			_, err = electionpb.NewElectionClient(conn).Campaign(ctx, &electionpb.CampaignRequest{Name: name, Lease: int64(lease), Value: name})
		}
		done <- err
	}()
	return done, cancel
}

// version counts the puts of the waiter's key. It is 0 without that key.
func (q *lockQueue) version() int64 {
	response, err := q.observer.Get(soon(q.T), fmt.Sprintf("%s/%x", q.name, q.waiter))
	require.NoError(q.T, err)
	if len(response.Kvs) == 0 {
		return 0
	}
	return response.Kvs[0].Version
}

// wait makes a call of the waiter, and returns when that watches its own key and the one before it.
func (q *lockQueue) wait(s *Server) (<-chan error, context.CancelFunc) {
	watchers := func() float64 { return Metric(q.T, s, "etcd_debugging_mvcc_watcher_total") }
	before := watchers()
	done, cancel := q.call(s, q.waiter)
	Eventually(q.T, "a call that waits", func() bool { return watchers() == before+2 })
	return done, cancel
}

func (q *lockQueue) release() {
	_, err := q.observer.Revoke(soon(q.T), q.holder)
	require.NoError(q.T, err)
}

func committedIndex(t *testing.T, s *Server) uint64 {
	t.Helper()
	get(t, client(t, s), "k", "v")
	status, err := client(t, s).Status(soon(t), s.URL())
	require.NoError(t, err)
	return status.RaftIndex
}

func TestCanceledLockCallKeepsKeyAcquiredByItsRetry(t *testing.T) {
	t.Parallel()
	for _, second := range []Kind{Etched, Etcd} {
		t.Run("repeated at "+string(second), func(t *testing.T) {
			t.Parallel()
			members, cutOff := startPartitionable(t, Etched, second, Etched)
			put(t, client(t, members[0]), "k", "v")
			queues := map[*lockQueue]context.CancelFunc{}
			for _, name := range queueNames {
				q := newLockQueue(t, members[0], name)
				_, queues[q] = q.wait(members[2])
			}
			abandoned := newLockQueue(t, members[0], "abandoned")
			_, abandon := abandoned.wait(members[2])
			reconnect := cutOff()
			for q, cancel := range queues {
				cancel()
				q.release()
				acquired, _ := q.call(members[1], q.waiter)
				require.NoError(t, <-acquired)
			}
			abandon()
			if second == Etcd {
				// A cleanup's timeout begins when the member sees the cancellation. The error below depends on whether it has a leader.
				Within(t, time.Minute, "a member without calls and without a leader", func() bool {
					return Metric(t, members[2], "etcd_debugging_mvcc_watcher_total") == 0 && Metric(t, members[2], "etcd_server_has_leader") == 0
				})
				// etcd does not put the key again. So the key is safe only after a request timeout, which this call takes.
				ctx := soon(t)
				_, err := pb.NewKVClient(members[2].Dial(t)).Put(ctx, &pb.PutRequest{Key: []byte("late")})
				require.ErrorContains(t, err, "context deadline exceeded")
				require.NoError(t, ctx.Err(), "the server's timeout must end the call")
			}
			reconnect()
			Within(t, time.Minute, "the deletion of a key that nobody wants", func() bool { return abandoned.version() == 0 })
			for q := range queues {
				// A further call waits for the cleanup of this member. It would create a deleted key again.
				Within(t, time.Minute, "the end of the cleanup", func() bool {
					acquired, _ := q.call(members[2], q.waiter)
					return <-acquired == nil
				})
				require.Greater(t, q.version(), int64(1), "the key of the winner of the %s", q.name)
			}
		})
	}
}

func TestLockKeyStaysUntilCallsOnAllMembersAreCanceled(t *testing.T) {
	t.Parallel()
	members, _ := startPartitionable(t, Etched, Etched, Etched)
	put(t, client(t, members[0]), "k", "v")
	for _, name := range queueNames {
		q := newLockQueue(t, members[0], name)
		_, cancelFirst := q.wait(members[1])
		_, cancelSecond := q.wait(members[2])
		before := committedIndex(t, members[0])
		cancelFirst()
		Eventually(t, "the cleanup", func() bool { return committedIndex(t, members[0]) > before })
		require.EqualValues(t, 2, q.version())
		cancelSecond()
		Eventually(t, "the deletion of the key", func() bool { return q.version() == 0 })
	}
}

func TestCompareOnlyTxnIsLinearizable(t *testing.T) {
	t.Parallel()
	members, cutOff := startPartitionable(t, Etched, Etched, Etched)
	writer, reader := client(t, members[0]), client(t, members[2])
	put(t, reader, "k", "old")
	reconnect := cutOff()
	put(t, writer, "k", "new")
	isOld := clientv3.Compare(clientv3.Value("k"), "=", "old")

	local, err := reader.Txn(soon(t)).If(isOld).Then(clientv3.OpGet("k", clientv3.WithSerializable())).Commit()
	require.NoError(t, err)
	require.True(t, local.Succeeded, "a serializable range asks for the state of this member")
	shortCtx, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	_, err = reader.Txn(shortCtx).If(isOld).Commit()
	require.Error(t, err, "this member cannot know the answer")

	reconnect()
	get(t, reader, "k", "new")
	current, err := reader.Txn(soon(t)).If(isOld).Commit()
	require.NoError(t, err)
	require.False(t, current.Succeeded)
}

func TestDelayedProposalsDeleteAbandonedKeyButNotNewerLock(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members, relays := behindRelays(t, threeEtched, 0, "--election-timeout=5000")
	first, delayed := members[0], members[2]
	abandoned, relocked := newLockQueue(t, first, "election"), newLockQueue(t, first, "lock")
	_, cancelFirst := abandoned.wait(members[1])
	_, cancelSecond := abandoned.wait(delayed)
	cancelFirst()
	relays[delayed].Hold(id(t, first))
	relays[first].Hold(id(t, delayed))

	unlock := &lockpb.UnlockRequest{Key: fmt.Appendf(nil, "lock/%x", relocked.holder)}
	shortCtx, cancel := context.WithTimeout(t.Context(), 500*time.Millisecond)
	defer cancel()
	_, err := lockpb.NewLockClient(delayed.Dial(t)).Unlock(shortCtx, unlock)
	require.Error(t, err)
	body, err := json.Marshal(map[string][]byte{"key": unlock.Key})
	require.NoError(t, err)
	_, err = (&http.Client{Timeout: 500 * time.Millisecond}).Post(delayed.URL()+"/v3/lock/unlock", "application/json", bytes.NewReader(body))
	require.Error(t, err)
	cancelSecond()
	Eventually(t, "the end of the call", func() bool { return Metric(t, delayed, "etcd_debugging_mvcc_watcher_total") == 0 })
	abandoned.release()
	_, err = lockpb.NewLockClient(first.Dial(t)).Unlock(soon(t), unlock)
	require.NoError(t, err)
	acquired, _ := relocked.call(first, relocked.holder)
	require.NoError(t, <-acquired)

	relays[first].Heal()
	relays[delayed].Heal()
	Eventually(t, "the deletion of the abandoned key", func() bool { return abandoned.version() == 0 })
	// A further attempt of an Unlock would be proposed before the second of these writes.
	for range 2 {
		_, err = client(t, delayed).Put(t.Context(), "k", "v")
		require.NoError(t, err)
	}
	get(t, client(t, first), string(unlock.Key), "")
}

func TestSingleMemberCleansUpLockCallRetriedAfterRestart(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	s := Start(t, Etched)
	q := newLockQueue(t, s, "lock")
	q.wait(s)
	s.Kill()
	s.Restart(t)
	_, cancel := q.wait(s)
	require.EqualValues(t, 1, q.version())
	cancel()
	Eventually(t, "the deletion of the key", func() bool { return q.version() == 0 })
}
