// AutoJoin obeys the operator, forms no second cluster, and lets no mistake reach a quorum.

package clusters

import (
	"context"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	. "etched.local/compat-tests/support/harness"
)

// noStrictReconfig spares a test the five seconds for which members must be connected before a change of the
// membership.
const noStrictReconfig = "--strict-reconfig-check=false"

var (
	nearbyJoinSetups = []setup{{joins: true}, {joins: true, secure: true}}
	allJoinSetups    = []setup{{joins: true}, {joins: true, secure: true, distant: true}}
)

func listedMemberIDs(t *testing.T, s *Server) (ids []uint64) {
	t.Helper()
	response, err := as(t, s, "root").MemberList(soon(t))
	require.NoError(t, err)
	for _, member := range response.Members {
		ids = append(ids, member.ID)
	}
	return ids
}

func removeManually(t *testing.T, via, s *Server) {
	t.Helper()
	c := as(t, via, "root")
	response, err := c.MemberList(soon(t))
	require.NoError(t, err)
	for _, member := range response.Members {
		if member.PeerURLs[0] == s.PeerURL() {
			retryUntilAccepted(t, func(ctx context.Context) (any, error) { return c.MemberRemove(ctx, member.ID) })
		}
	}
}

func addManually(t *testing.T, via, s *Server, asLearner bool) uint64 {
	t.Helper()
	c := as(t, via, "root")
	add := c.MemberAdd
	if asLearner {
		add = c.MemberAddAsLearner
	}
	return retryUntilAccepted(t, func(ctx context.Context) (*clientv3.MemberAddResponse, error) {
		return add(ctx, []string{s.PeerURL()})
	}).Member.ID
}

func TestEmptyMemberListingOnlyItselfJoinsPeersThatContactIt(t *testing.T) {
	forEachSetup(t, allJoinSetups, func(t *testing.T, u setup) {
		members := u.start(t, 3).Members
		first := members[0]
		loseData(t, first)
		first.Launch(t, "--initial-cluster="+first.Name()+"="+first.PeerURL())
		requireAllServe(t, "first", first)
		setKey(t, first, "later")
		requireAllServe(t, "later", members...)
	})
}

// The first member of a grown cluster still has the flags of a single server, and these give the same ids again.
func TestWipedFirstMemberStopsServingWhenOldClusterContactsIt(t *testing.T) {
	forEachSetup(t, []setup{{}, {secure: true, distant: true}}, func(t *testing.T, u setup) {
		cluster := u.start(t, 1, noStrictReconfig)
		first := cluster.Members[0]
		for range 2 {
			next := cluster.Prepare(t, Etched)
			addManually(t, first, next, false)
			// It exits if it asks a follower that has not applied the addition yet.
			requireAllServe(t, "first", cluster.Members[1:]...)
			cluster.Join(t, next)
			requireAllServe(t, "first", next)
		}
		loseData(t, first)
		first.Launch(t)
		Within(t, time.Minute, "its standby", func() bool { return len(first.Lines(standbyLine)) > 0 })
		requireStandby(t, first, "another history")
		requireAllServe(t, "first", cluster.Members[1:]...)
	})
}

func TestStoreWithoutWALPreventsEmptyMembersFromBootstrapping(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := setup{joins: true}.start(t, 3).Members
	last := members[0]
	last.Stop(t)
	loseData(t, members[1:]...)
	require.NoError(t, os.RemoveAll(logOf(last)))
	last.Launch(t)
	requireStandby(t, last)
	launchAll(t, members[1:]...)
	for _, s := range slices.Backward(members) {
		requireStandby(t, s, "etchedutl recover")
	}
	requireRecoverableValue(t, last, "first", "--without-log")
}

func TestAddedMemberStartsWithoutQuorumOrClusterToken(t *testing.T) {
	forEachSetup(t, nearbyJoinSetups, func(t *testing.T, u setup) {
		cluster := u.start(t, 1, "--initial-cluster-token=ours", noStrictReconfig)
		for _, asLearner := range []bool{u.secure, !u.secure} {
			next := cluster.Prepare(t, Etched)
			assignedID := addManually(t, cluster.Members[0], next, asLearner)
			cluster.Members = append(cluster.Members, next)
			next.Launch(t, "--initial-cluster="+cluster.Initial(), "--initial-cluster-state=existing", "--initial-cluster-token=etcd-cluster")
			requireAllServe(t, "first", cluster.Members...)
			require.Contains(t, listedMemberIDs(t, next), assignedID)
		}
	})
}

func TestPromotingAutoPromotedLearnerSucceeds(t *testing.T) {
	forEachSetup(t, nearbyJoinSetups, func(t *testing.T, u setup) {
		cluster := u.start(t, 1, noStrictReconfig)
		first := cluster.Members[0]
		voter := listedMemberIDs(t, first)[0]
		// The first promotion goes to the leader, and the second to a follower.
		for attempt := range 2 {
			next := cluster.Prepare(t, Etched)
			learner := addManually(t, first, next, true)
			cluster.Join(t, next)
			requireAllServe(t, "first", next)
			_, err := as(t, cluster.Members[attempt], "root").MemberPromote(soon(t), learner)
			require.NoError(t, err)
		}
		_, err := as(t, first, "root").MemberPromote(soon(t), voter)
		require.ErrorContains(t, err, "can only promote a learner member")
	})
}

//test:long
func TestRemovedMemberCannotRejoinUntilAddedAgain(t *testing.T) {
	forEachSetup(t, allJoinSetups, func(t *testing.T, u setup) {
		members := u.start(t, 2, noStrictReconfig).Members
		remaining, removed := members[0], members[1]
		removeManually(t, remaining, removed)
		for _, state := range []string{"new", "existing"} {
			loseData(t, removed)
			removed.Launch(t, "--initial-cluster-state="+state)
			requireStandby(t, removed, "etcdctl member add")
			require.Len(t, listedMemberIDs(t, remaining), 1)
			// The removal is remembered after a restart.
			remaining.Stop(t)
			remaining.Restart(t)
		}
		addManually(t, remaining, removed, false)
		requireAllServe(t, "first", members...)
	})
}

//test:long
func TestWronglyMountedMembersNeverReplaceAMajority(t *testing.T) {
	forEachSetup(t, allJoinSetups, func(t *testing.T, u setup) {
		members := u.start(t, 3).Members
		unmount := func(s *Server) {
			s.Stop(t)
			s.Launch(t, "--data-dir="+filepath.Join(filepath.Dir(s.DataDir), "below-the-mount"))
		}
		unmount(members[0])
		requireAllServe(t, "first", members...)
		if !u.secure {
			// The member that was replaced has to know of the limit too.
			lead(t, members, members[0])
		}
		unmount(members[1])
		requireStandby(t, members[1], "within a day")
		setKey(t, members[2], "later")
		killAll(members...)
		for _, s := range members {
			s.Launch(t, "--data-dir="+s.DataDir)
		}
		requireAllServe(t, "later", members...)
	})
}

func TestMissingWALDirFlagIsReportedAndReplacesNothing(t *testing.T) {
	forEachSetup(t, []setup{{}, {joins: true}}, func(t *testing.T, u setup) {
		size := 1
		if u.joins {
			size = 3
		}
		s := u.start(t, size, "--wal-dir=<data>-log").Members[0]
		before := listedMemberIDs(t, s)
		s.Stop(t)
		log := s.Refused(t, "--wal-dir=")
		start, _, isNamed := strings.Cut(log[strings.LastIndex(log, "\n")+1:], "--wal-dir")
		require.True(t, isNamed, start)
		require.NotRegexp(t, "restore|member remove|away", start)
		s.Restart(t)
		requireAllServe(t, "first", s)
		require.Equal(t, before, listedMemberIDs(t, s))
	})
}

func TestJoinSecretIsRequiredToJoin(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	const secret = "ETCHED_JOIN_SECRET=the-secret-of-this-test"
	cluster := PrepareCluster(t, []Kind{Etched}, autoJoin)
	first, next := cluster.Members[0], cluster.Prepare(t, Etched)
	first.SetEnv(secret)
	cluster.Begin(t)
	setKey(t, first, "first")
	cluster.Members = append(cluster.Members, next)
	for _, wrong := range [][]string{nil, {secret + "-mistyped"}} {
		next.SetEnv(wrong...)
		next.Launch(t, "--initial-cluster="+cluster.Initial())
		requireStandby(t, next, "ETCHED_JOIN_SECRET differs")
		require.Len(t, listedMemberIDs(t, first), 1)
		next.Kill()
	}
	next.SetEnv(secret)
	next.Launch(t)
	requireAllServe(t, "first", next)
	require.NotContains(t, first.Log()+next.Log(), "the-secret-of-this-test")
}

func TestClusterUpgradedFromAnEarlierReleaseAcceptsNewMember(t *testing.T) {
	t.Parallel()
	Needs(t, "$ETCHED_OLD_BIN")
	cluster := StartCluster(t, slices.Repeat([]Kind{"etched_old"}, 3), noStrictReconfig)
	put(t, client(t, cluster.Members[0]), "key", "first")
	for _, s := range cluster.Members {
		s.Stop(t)
		s.Kind = Etched
		s.Restart(t)
	}
	next := cluster.Prepare(t, Etched)
	addManually(t, cluster.Members[0], next, false)
	requireAllServe(t, "first", cluster.Members...)
	cluster.Join(t, next)
	next.Stop(t)
	next.Restart(t)
	requireAllServe(t, "first", cluster.Members...)
}

func TestRejectedLearnerStaysRejectedOnReplayWithHigherLimit(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	cluster := setup{}.start(t, 1, noStrictReconfig)
	first := cluster.Members[0]
	addManually(t, first, cluster.Prepare(t, Etched), true)
	_, err := as(t, first, "root").MemberAddAsLearner(t.Context(), []string{cluster.Prepare(t, Etched).PeerURL()})
	require.ErrorContains(t, err, "too many learner members")
	first.Kill()
	first.Launch(t, "--max-learners=2")
	requireAllServe(t, "first", first)
	require.Len(t, listedMemberIDs(t, first), 2)
}
