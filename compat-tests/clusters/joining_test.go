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

// anyChange spares a test the five seconds for which members must be connected before a change of the membership.
const anyChange = "--strict-reconfig-check=false"

var (
	joiningNearby   = []setup{{joins: true}, {joins: true, secure: true}}
	joiningAnywhere = []setup{{joins: true}, {joins: true, secure: true, distant: true}}
)

func listedAt(t *testing.T, s *Server) (ids []uint64) {
	t.Helper()
	answer, err := as(t, s, "root").MemberList(soon(t))
	require.NoError(t, err)
	for _, member := range answer.Members {
		ids = append(ids, member.ID)
	}
	return ids
}

func removeByHand(t *testing.T, by, s *Server) {
	t.Helper()
	c := as(t, by, "root")
	answer, err := c.MemberList(soon(t))
	require.NoError(t, err)
	for _, member := range answer.Members {
		if member.PeerURLs[0] == s.PeerURL() {
			untilAccepted(t, func(ctx context.Context) (any, error) { return c.MemberRemove(ctx, member.ID) })
		}
	}
}

func addByHand(t *testing.T, by, s *Server, asLearner bool) uint64 {
	t.Helper()
	c := as(t, by, "root")
	add := c.MemberAdd
	if asLearner {
		add = c.MemberAddAsLearner
	}
	return untilAccepted(t, func(ctx context.Context) (*clientv3.MemberAddResponse, error) {
		return add(ctx, []string{s.PeerURL()})
	}).Member.ID
}

func TestEmptyMemberListingOnlyItselfJoinsPeersThatContactIt(t *testing.T) {
	inSetups(t, joiningAnywhere, func(t *testing.T, u setup) {
		members := u.start(t, 3).Members
		first := members[0]
		loseData(t, first)
		first.Launch(t, "--initial-cluster="+first.Name()+"="+first.PeerURL())
		allServe(t, "first", first)
		setKey(t, first, "later")
		allServe(t, "later", members...)
	})
}

// The first member of a grown cluster still has the flags of a single server, and these give the same ids again.
func TestWipedFirstMemberStopsServingWhenOldClusterContactsIt(t *testing.T) {
	inSetups(t, []setup{{}, {secure: true, distant: true}}, func(t *testing.T, u setup) {
		cluster := u.start(t, 1, anyChange)
		first := cluster.Members[0]
		for range 2 {
			next := cluster.Prepare(t, Etched)
			addByHand(t, first, next, false)
			// It exits if it asks a follower that has not applied the addition yet.
			allServe(t, "first", cluster.Members[1:]...)
			cluster.Join(t, next)
			allServe(t, "first", next)
		}
		loseData(t, first)
		first.Launch(t)
		Within(t, time.Minute, "its standby", func() bool { return len(first.Lines(standby)) > 0 })
		staysOut(t, first, "another history")
		allServe(t, "first", cluster.Members[1:]...)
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
	staysOut(t, last)
	launchAll(t, members[1:]...)
	for _, s := range slices.Backward(members) {
		staysOut(t, s, "etchedutl recover")
	}
	stillHas(t, last, "first", "--without-log")
}

func TestAddedMemberStartsWithoutQuorumOrClusterToken(t *testing.T) {
	inSetups(t, joiningNearby, func(t *testing.T, u setup) {
		cluster := u.start(t, 1, "--initial-cluster-token=ours", anyChange)
		for _, asLearner := range []bool{u.secure, !u.secure} {
			next := cluster.Prepare(t, Etched)
			given := addByHand(t, cluster.Members[0], next, asLearner)
			cluster.Members = append(cluster.Members, next)
			next.Launch(t, "--initial-cluster="+cluster.Initial(), "--initial-cluster-state=existing", "--initial-cluster-token=etcd-cluster")
			allServe(t, "first", cluster.Members...)
			require.Contains(t, listedAt(t, next), given)
		}
	})
}

func TestPromotingAutoPromotedLearnerSucceeds(t *testing.T) {
	inSetups(t, joiningNearby, func(t *testing.T, u setup) {
		cluster := u.start(t, 1, anyChange)
		first := cluster.Members[0]
		voter := listedAt(t, first)[0]
		// The first promotion goes to the leader, and the second to a follower.
		for asked := range 2 {
			next := cluster.Prepare(t, Etched)
			learner := addByHand(t, first, next, true)
			cluster.Join(t, next)
			allServe(t, "first", next)
			_, err := as(t, cluster.Members[asked], "root").MemberPromote(soon(t), learner)
			require.NoError(t, err)
		}
		_, err := as(t, first, "root").MemberPromote(soon(t), voter)
		require.ErrorContains(t, err, "can only promote a learner member")
	})
}

//test:long
func TestRemovedMemberCannotRejoinUntilAddedAgain(t *testing.T) {
	inSetups(t, joiningAnywhere, func(t *testing.T, u setup) {
		members := u.start(t, 2, anyChange).Members
		stays, removed := members[0], members[1]
		removeByHand(t, stays, removed)
		for _, state := range []string{"new", "existing"} {
			loseData(t, removed)
			removed.Launch(t, "--initial-cluster-state="+state)
			staysOut(t, removed, "etcdctl member add")
			require.Len(t, listedAt(t, stays), 1)
			// The removal is remembered after a restart.
			stays.Stop(t)
			stays.Restart(t)
		}
		addByHand(t, stays, removed, false)
		allServe(t, "first", members...)
	})
}

//test:long
func TestWrongMountNeverReplacesQuorumAndCanBeUndone(t *testing.T) {
	inSetups(t, joiningAnywhere, func(t *testing.T, u setup) {
		members := u.start(t, 3).Members
		unmount := func(s *Server) {
			s.Stop(t)
			s.Launch(t, "--data-dir="+filepath.Join(filepath.Dir(s.DataDir), "below-the-mount"))
		}
		unmount(members[0])
		allServe(t, "first", members...)
		if !u.secure {
			// The member that was replaced has to know of the limit too.
			lead(t, members, members[0])
		}
		unmount(members[1])
		staysOut(t, members[1], "within a day")
		setKey(t, members[2], "later")
		killAll(members...)
		for _, s := range members {
			s.Launch(t, "--data-dir="+s.DataDir)
		}
		allServe(t, "later", members...)
	})
}

func TestMissingWALDirFlagIsReportedAndReplacesNothing(t *testing.T) {
	inSetups(t, []setup{{}, {joins: true}}, func(t *testing.T, u setup) {
		size := 1
		if u.joins {
			size = 3
		}
		s := u.start(t, size, "--wal-dir=<data>-log").Members[0]
		before := listedAt(t, s)
		s.Stop(t)
		log := s.Refused(t, "--wal-dir=")
		start, _, isNamed := strings.Cut(log[strings.LastIndex(log, "\n")+1:], "--wal-dir")
		require.True(t, isNamed, start)
		require.NotRegexp(t, "restore|member remove|away", start)
		s.Restart(t)
		allServe(t, "first", s)
		require.Equal(t, before, listedAt(t, s))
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
		staysOut(t, next, "ETCHED_JOIN_SECRET differs")
		require.Len(t, listedAt(t, first), 1)
		next.Kill()
	}
	next.SetEnv(secret)
	next.Launch(t)
	allServe(t, "first", next)
	require.NotContains(t, first.Log()+next.Log(), "the-secret-of-this-test")
}

func TestClusterUpgradedFromAnEarlierReleaseAcceptsNewMember(t *testing.T) {
	t.Parallel()
	Needs(t, "$ETCHED_OLD_BIN")
	cluster := StartCluster(t, slices.Repeat([]Kind{"etched_old"}, 3), anyChange)
	put(t, client(t, cluster.Members[0]), "key", "first")
	for _, s := range cluster.Members {
		s.Stop(t)
		s.Kind = Etched
		s.Restart(t)
	}
	next := cluster.Prepare(t, Etched)
	addByHand(t, cluster.Members[0], next, false)
	allServe(t, "first", cluster.Members...)
	cluster.Join(t, next)
	next.Stop(t)
	next.Restart(t)
	allServe(t, "first", cluster.Members...)
}

func TestRejectedLearnerStaysRejectedOnReplayWithHigherLimit(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	cluster := setup{}.start(t, 1, anyChange)
	first := cluster.Members[0]
	addByHand(t, first, cluster.Prepare(t, Etched), true)
	_, err := as(t, first, "root").MemberAddAsLearner(t.Context(), []string{cluster.Prepare(t, Etched).PeerURL()})
	require.ErrorContains(t, err, "too many learner members")
	first.Kill()
	first.Launch(t, "--max-learners=2")
	allServe(t, "first", first)
	require.Len(t, listedAt(t, first), 2)
}
