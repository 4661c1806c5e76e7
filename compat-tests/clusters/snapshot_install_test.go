package clusters

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	electionpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	. "etched.local/compat-tests/support/harness"
)

// writeUntilSnapshotIsNeeded makes the leader drop the entries that a separated member lacks.
func writeUntilSnapshotIsNeeded(t *testing.T, ctx context.Context, leader *Server) {
	t.Helper()
	first := dialServices(t, leader)
	for range 3 {
		// A leader keeps the entries that its store's file lacks. Hash writes them to that file.
		mustCall(t, ctx, first.Hash, &pb.HashRequest{})
		for range 10 {
			mustCall(t, ctx, first.Put, &pb.PutRequest{Key: []byte("k")})
		}
	}
}

// rejoinBySnapshot writes until the last member needs a snapshot, reconnects it, and waits until it serves a read with ctx.
func rejoinBySnapshot(t *testing.T, ctx context.Context, members []*Server, reconnect func()) {
	t.Helper()
	writeUntilSnapshotIsNeeded(t, ctx, members[0])
	last := dialServices(t, members[2])
	reconnect()
	Within(t, time.Minute, "a read after a snapshot", func() bool {
		return hasSnapshot(members[2]) && asked(last.Range, &pb.RangeRequest{Key: []byte("k")})(ctx) == nil
	})
}

func TestSnapshotInstallInvalidatesTokensOfChangedUsers(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members, relays := behindRelays(t, threeEtched, 0, StableLeader, "--snapshot-catchup-entries=5", "--bcrypt-cost=4")
	first, last, lastID := dialServices(t, members[0]), dialServices(t, members[2]), id(t, members[2])
	last.addUsers(t)
	root, admin, app := last.enableAuth(t), last.login(t, "admin"), last.login(t, "app")
	reconnect := partition(t, relays, members[2], lastID)
	mustCall(t, root, first.UserChangePassword, &pb.AuthUserChangePasswordRequest{Name: "admin", Password: "new"})
	mustCall(t, root, first.UserDelete, &pb.AuthUserDeleteRequest{Name: "app"})
	rejoinBySnapshot(t, root, members, reconnect)
	for _, staleCtx := range []context.Context{admin, app} {
		require.ErrorIs(t, asked(last.Range, &pb.RangeRequest{Key: []byte("k")})(staleCtx), rpctypes.ErrGRPCInvalidAuthToken)
	}
}

func TestWriteCommittedDuringSnapshotInstallSucceeds(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members, relays := behindRelays(t, threeEtched, 0, StableLeader, "--snapshot-catchup-entries=5")
	first, last := dialServices(t, members[0]), dialServices(t, members[2])
	sameHash(t, members)
	reconnect := partition(t, relays, members[2], id(t, members[2]))
	writeUntilSnapshotIsNeeded(t, t.Context(), members[0])
	// The member cannot restart until the snapshot's record is in its WAL.
	resumeLog := sync.OnceFunc(hang(t, members[2], "log"))
	defer resumeLog()
	reconnect()
	Within(t, time.Minute, "a snapshot", func() bool { return hasSnapshot(members[2]) })
	key := &pb.RangeRequest{Key: []byte("pending")}
	results := make(chan error, 2)
	go func() { results <- asked(last.Put, &pb.PutRequest{Key: key.Key})(t.Context()) }()
	go func() { results <- asked(last.Range, key)(t.Context()) }()
	Eventually(t, "the commit of the write", func() bool { return mustCall(t, soon(t), first.Range, key).Count == 1 })
	resumeLog()
	require.NoError(t, <-results)
	require.NoError(t, <-results)
	require.EqualValues(t, 1, mustCall(t, soon(t), last.Range, key).Kvs[0].Version)
}

func TestWriteContainedInSnapshotIsNotReproposed(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members, relays := behindRelays(t, threeEtched, 0, StableLeader, "--snapshot-catchup-entries=5")
	first, last := dialServices(t, members[0]), dialServices(t, members[2])
	lastID := id(t, members[2])
	sameHash(t, members)
	relays[members[0]].DropResponses(lastID)
	key := &pb.RangeRequest{Key: []byte("pending")}
	result := make(chan error, 1)
	go func() { result <- asked(last.Put, &pb.PutRequest{Key: key.Key})(t.Context()) }()
	Eventually(t, "the commit of the write", func() bool { return mustCall(t, soon(t), first.Range, key).Count == 1 })

	rejoinBySnapshot(t, t.Context(), members, partition(t, relays, members[2], lastID))
	err := <-result
	require.EqualValues(t, 1, mustCall(t, soon(t), last.Range, key).Kvs[0].Version)
	require.Error(t, err, "the member has never applied the entry, so it cannot know the outcome")
}

// A waiting Lock, a Campaign and Observe use the same read after a snapshot, when the member may have a long backlog.
func TestElectionLeaderCallWaitsForLaggingMember(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, threeEtched, StableLeader).Members
	first := leader(t, members)
	lagging := without(members, first)[0]
	slow := dialServices(t, lagging)
	elections := electionpb.NewElectionClient(lagging.Dial(t))
	resume := sync.OnceFunc(hang(t, lagging, "apply"))
	defer resume()
	mustCall(t, soon(t), dialServices(t, first).Put, &pb.PutRequest{Key: []byte("election/1")})
	ctx := streamContext(t, t.Context())
	result := make(chan error, 1)
	go func() { result <- asked(elections.Leader, &electionpb.LeaderRequest{Name: []byte("election")})(ctx) }()
	// The second read ends after the request timeout of the election's read has passed.
	for range 2 {
		require.Error(t, asked(slow.Range, &pb.RangeRequest{Key: []byte("election/1")})(ctx))
	}
	resume()
	require.NoError(t, <-result)
}

func TestCanceledLockOrCampaignKeyIsDeletedAfterSnapshot(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members, relays := behindRelays(t, threeEtched, 0, StableLeader, "--snapshot-catchup-entries=5")
	var queues []*lockQueue
	var cancels []context.CancelFunc
	for _, name := range queueNames {
		q := newLockQueue(t, members[0], name)
		_, cancel := q.wait(members[2])
		queues, cancels = append(queues, q), append(cancels, cancel)
	}
	reconnect := partition(t, relays, members[2], id(t, members[2]))
	for _, cancel := range cancels {
		cancel()
	}
	Eventually(t, "the end of both calls", func() bool { return Metric(t, members[2], "etcd_debugging_mvcc_watcher_total") == 0 })
	rejoinBySnapshot(t, t.Context(), members, reconnect)
	for _, q := range queues {
		Within(t, time.Minute, "the deletion of the key of "+q.name, func() bool { return q.version() == 0 })
	}
}

func TestPermissionRevokedBySnapshotCancelsWatchBeforeNextEvent(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members, relays := behindRelays(t, threeEtched, 0, StableLeader, "--snapshot-catchup-entries=5", "--bcrypt-cost=4")
	first, last, lastID := dialServices(t, members[0]), dialServices(t, members[2]), id(t, members[2])
	last.addUsers(t)
	for _, key := range []string{"open", "secret"} {
		permission := &authpb.Permission{PermType: authpb.Permission_READ, Key: []byte(key)}
		mustCall(t, soon(t), last.RoleGrantPermission, &pb.AuthRoleGrantPermissionRequest{Name: "app", Perm: permission})
	}
	root := last.enableAuth(t)
	app := last.login(t, "app")
	open, secret := rawWatch(t, app, last, "open"), rawWatch(t, app, last, "secret")
	formerAdmin := rawWatch(t, last.login(t, "admin"), last, "secret")
	reconnect := partition(t, relays, members[2], lastID)
	mustCall(t, root, first.RoleRevokePermission, &pb.AuthRoleRevokePermissionRequest{Role: "app", Key: []byte("secret")})
	mustCall(t, root, first.UserDelete, &pb.AuthUserDeleteRequest{Name: "admin"})
	mustCall(t, root, first.UserAdd, &pb.AuthUserAddRequest{Name: "admin", Password: "of another person"})
	mustCall(t, root, first.UserGrantRole, &pb.AuthUserGrantRoleRequest{User: "admin", Role: "root"})
	for _, key := range []string{"open", "secret"} {
		mustCall(t, root, first.Put, &pb.PutRequest{Key: []byte(key), Value: []byte("missed")})
	}
	rejoinBySnapshot(t, root, members, reconnect)

	require.Equal(t, []string{"missed"}, nextValues(t, open, 1))
	denial, err := secret.Recv()
	require.NoError(t, err)
	require.Empty(t, denial.Events)
	require.Contains(t, denial.CancelReason, "permission denied")
	_, err = formerAdmin.Recv()
	require.Equal(t, codes.Unavailable, status.Code(err))
}
