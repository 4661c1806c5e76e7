// Restores and rollbacks: the cluster serves what the operator has chosen, and two histories never mix.

package clusters

import (
	"context"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/metadata"

	. "etched.local/compat-tests/support/harness"
)

// withLeaderAt returns the members in an order that has the leader at this position.
func withLeaderAt(t *testing.T, members []*Server, position int) []*Server {
	t.Helper()
	leaderIndex := -1
	Within(t, time.Minute, "a leader", func() bool {
		leaderIndex = slices.IndexFunc(members, func(s *Server) bool { return strings.Contains(httpBody(s, "/metrics"), "etcd_server_is_leader 1") })
		return leaderIndex >= 0
	})
	return slices.Insert(without(members, members[leaderIndex]), position, members[leaderIndex])
}

//test:long
func TestRollingRestoreWithOldTokenServesSnapshotData(t *testing.T) {
	setups := []setup{{}, {joins: true, byEtcdutl: true}, {joins: true, secure: true, distant: true}}
	forEachSetup(t, setups, func(t *testing.T, u setup) {
		cluster := u.start(t, 3)
		members := cluster.Members
		file := saveSnapshot(t, members[0])
		position := slices.IndexFunc(setups, func(other setup) bool { return other.String() == u.String() })
		// The second time, the running members come from the same snapshot.
		for attempt := range 2 {
			appendEntries(t, members[0], 20)
			setKey(t, members[0], "a mistake")
			for _, s := range withLeaderAt(t, members, (position+attempt)%3) {
				u.restore(t, cluster, s, file)
				awaitStartupDecision(t, s)
			}
			requireAllServe(t, "first", members...)
		}
	})
}

// copyData copies the directory of a stopped member. The result puts the copy in its place.
func copyData(t *testing.T, s *Server) (putBack func()) {
	t.Helper()
	copied := CopyOf(t, s.DataDir)
	return func() {
		loseData(t, s)
		require.NoError(t, os.Rename(copied, s.DataDir))
	}
}

func TestRollingRollbackServesCopiedData(t *testing.T) {
	forEachSetup(t, []setup{{}, {joins: true}}, func(t *testing.T, u setup) {
		members := u.start(t, 3).Members
		killAll(members...)
		putBack := map[*Server]func(){}
		for _, s := range members {
			putBack[s] = copyData(t, s)
		}
		RestartAll(t, members)
		setKey(t, members[0], "a mistake")
		for _, s := range members[:2] {
			awaitProgressKnown(t, s, members[2])
		}
		for _, s := range members[:2] {
			putBack[s]()
			s.Launch(t)
			requireStandby(t, s)
		}
		putBack[members[2]]()
		members[2].Launch(t)
		requireAllServe(t, "first", members...)
	})
}

// requireRecoverableValue stops a member, and expects this value of "key" in a cluster that is recovered from its
// directory.
func requireRecoverableValue(t *testing.T, s *Server, value string, flags ...string) {
	t.Helper()
	s.Kill()
	require.Empty(t, setAside(t, s))
	recovered := PrepareCluster(t, []Kind{Etched})
	next := recovered.Members[0]
	RunTool(t, "etchedutl", append([]string{"recover", s.DataDir, "--apply", "--data-dir", next.DataDir, "--name", next.Name(),
		"--initial-cluster", recovered.Initial(), "--initial-advertise-peer-urls", next.PeerURL()}, flags...)...)
	recovered.Begin(t)
	requireAllServe(t, value, next)
}

func TestSurvivorKeepsItsDataWhenWipedPeersFormNewCluster(t *testing.T) {
	forEachSetup(t, []setup{{}, {secure: true, distant: true}}, func(t *testing.T, u setup) {
		members := u.start(t, 3).Members
		survivor := members[0]
		survivor.Kill()
		loseData(t, members[1:]...)
		launchAll(t, members[1:]...)
		setKey(t, members[1], "anew")
		appendEntries(t, members[1], 40)
		survivor.Launch(t)
		requireStandby(t, survivor, "another history", "etchedutl recover", "member remove")
		requireAllServe(t, "anew", members[1:]...)
		requireRecoverableValue(t, survivor, "first")
	})
}

func TestMemberDownDuringRestoreDoesNotJoinAndKeepsItsData(t *testing.T) {
	forEachSetup(t, []setup{{joins: true}, {byEtcdutl: true}}, func(t *testing.T, u setup) {
		cluster := u.start(t, 3)
		old, restored := cluster.Members[0], cluster.Members[1:]
		file := saveSnapshot(t, old)
		// With the higher term and the longer log, it would win an election.
		for _, s := range cluster.Members {
			lead(t, cluster.Members, s)
		}
		appendEntries(t, old, 40)
		setKey(t, old, "old")
		killAll(cluster.Members...)
		for _, s := range restored {
			u.restore(t, cluster, s, file)
		}
		setKey(t, restored[0], "new")
		old.Launch(t)
		requireStandby(t, old, "another history")
		requireAllServe(t, "new", restored...)
		require.Empty(t, alarms(t, restored[0]))
		requireRecoverableValue(t, old, "old")
	})
}

func TestMemberFrozenDuringRestoreServesNoLinearizableRead(t *testing.T) {
	forEachSetup(t, []setup{{}, {byEtcdutl: true, secure: true, distant: true}}, func(t *testing.T, u setup) {
		cluster := u.start(t, 3)
		members := withLeaderAt(t, cluster.Members, map[bool]int{false: 1, true: 0}[u.distant])
		old, restored := members[0], members[1:]
		file := saveSnapshot(t, old)
		appendEntries(t, old, 40)
		setKey(t, old, "old")
		require.NoError(t, syscall.Kill(old.Pid(), syscall.SIGSTOP))
		killAll(restored...)
		for _, s := range restored {
			u.restore(t, cluster, s, file)
		}
		setKey(t, restored[0], "new")
		require.NoError(t, syscall.Kill(old.Pid(), syscall.SIGCONT))
		// Readiness is a linearizable read.
		requireStandby(t, old, "another history")
		requireAllServe(t, "new", restored...)
	})
}

//test:long
func TestEmptyPeersOfRestoredMemberCopyItsDataOrFailToStart(t *testing.T) {
	setups := []setup{{}, {joins: true}, {joins: true, byEtcdutl: true, secure: true, distant: true}}
	forEachSetup(t, setups, func(t *testing.T, u setup) {
		cluster := u.start(t, 3)
		restored, empty := cluster.Members[0], cluster.Members[1:]
		file := saveSnapshot(t, restored)
		loseData(t, cluster.Members...)
		u.restore(t, cluster, restored, file)
		Within(t, time.Minute, "/livez", func() bool { return httpBody(restored, "/livez") == "ok\n" })
		if u.joins {
			launchAll(t, empty...)
			requireAllServe(t, "first", cluster.Members...)
			return
		}
		for _, s := range empty {
			require.Contains(t, s.Refused(t), "was restored from a snapshot")
		}
	})
}

func TestMemberAddedToRestoredClusterGetsSnapshotData(t *testing.T) {
	forEachSetup(t, []setup{{}, {byEtcdutl: true}}, func(t *testing.T, u setup) {
		file := saveSnapshot(t, u.start(t, 1).Members[0])
		// A repair would hide the fault.
		cluster := PrepareCluster(t, threeEtched, noStrictReconfig, "--feature-gates=SelfRepair=false")
		for _, s := range cluster.Members {
			u.restore(t, cluster, s, file)
		}
		requireAllServe(t, "first", cluster.Members...)
		next := cluster.Prepare(t, Etched)
		addManually(t, cluster.Members[0], next, false)
		requireAllServe(t, "first", cluster.Members...)
		cluster.Join(t, next)
		requireAllServe(t, "first", next)
	})
}

func TestPreRestoreAuthTokenIsRejectedWithoutWaiting(t *testing.T) {
	forEachSetup(t, []setup{{secure: true}, {secure: true, byEtcdutl: true}}, func(t *testing.T, u setup) {
		cluster := u.start(t, 3)
		first := cluster.Members[0]
		file := saveSnapshot(t, first)
		appendEntries(t, first, 60)
		login, err := client(t, first).Authenticate(soon(t), "root", "root")
		require.NoError(t, err)
		killAll(cluster.Members...)
		for _, s := range cluster.Members {
			u.restore(t, cluster, s, file)
		}
		requireAllServe(t, "first", cluster.Members...)
		for _, s := range cluster.Members {
			// A wait for the index would last for the server's request timeout of seven seconds.
			ctx, cancel := context.WithTimeout(metadata.AppendToOutgoingContext(t.Context(), "token", login.Token), 6*time.Second)
			_, err = pb.NewKVClient(s.Dial(t)).Range(ctx, &pb.RangeRequest{Key: []byte("key")})
			require.NoError(t, ctx.Err())
			cancel()
			require.ErrorContains(t, err, "invalid auth token")
		}
	})
}

func TestRestoreNeverLowersRaftTerm(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	cluster := setup{}.start(t, 1)
	s := cluster.Members[0]
	for range 3 {
		s.Stop(t)
		s.Restart(t)
	}
	before, file := term(t, s), saveSnapshot(t, s)
	for _, flags := range [][]string{nil, {"--bump-revision=1000", "--mark-compacted"}} {
		setup{}.restore(t, cluster, s, file, flags...)
		requireAllServe(t, "first", s)
		require.Greater(t, term(t, s), before)
	}
}

func TestMembersRestoredByDifferentToolsFormOneCluster(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	cluster := setup{}.start(t, 3)
	members := cluster.Members
	for _, s := range members {
		lead(t, members, s)
	}
	file := saveSnapshot(t, members[0])
	killAll(members...)
	members[0].Kind = Etcd
	for _, s := range members[:2] {
		setup{byEtcdutl: true}.restore(t, cluster, s, file)
	}
	// The late member has the higher term, and must not undo this write.
	setKey(t, members[1], "new")
	setup{}.restore(t, cluster, members[2], file)
	requireAllServe(t, "new", members...)
	sameHash(t, members)
}

func TestRolledBackVotersWaitWhileNewerLearnerRuns(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	cluster := setup{}.start(t, 3, noStrictReconfig)
	voters, learner := cluster.Members, cluster.Prepare(t, Etched)
	addManually(t, voters[0], learner, true)
	requireAllServe(t, "first", voters...)
	cluster.Join(t, learner)
	awaitPeersFiles(t, voters, learner)
	killAll(voters...)
	var copies []func()
	for _, s := range voters {
		copies = append(copies, copyData(t, s))
	}
	RestartAll(t, voters)
	setKey(t, voters[0], "a mistake")
	for _, s := range voters {
		awaitProgressKnown(t, s, learner)
	}
	for _, putBack := range copies {
		putBack()
	}
	launchAll(t, voters...)
	requireStandby(t, voters[0], learner.PeerURL()+" may have them")
	learner.Kill()
	requireAllServe(t, "first", voters...)
}

func TestRestoreWithoutWALDirExitsInsteadOfSelfRepair(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	cluster := setup{joins: true}.start(t, 3, "--wal-dir=<data>-log")
	s := cluster.Members[0]
	file := saveSnapshot(t, s)
	s.Kill()
	require.NoError(t, os.RemoveAll(s.DataDir+"-log"))
	setup{}.restore(t, cluster, s, file)
	require.Equal(t, 1, s.Ended(t))
	require.Contains(t, s.Lines("the server is exiting because of an error")[0].Text("error"), "--wal-dir")
	require.Empty(t, setAside(t, s))
}

func TestDatabaseWithoutWALIsRejectedWithAdvice(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	s := Start(t, Etched, "--name", "default")
	setKey(t, s, "first")
	file := saveSnapshot(t, s)
	s.Stop(t)
	require.Contains(t, s.Refused(t, "--wal-dir="+t.TempDir()), "restore again with --wal-dir")

	database := s.DataDir + "/member/snap/db"
	require.NoError(t, os.RemoveAll(s.DataDir+"/member/wal"))
	require.NoError(t, os.Rename(file, database))
	require.Contains(t, s.Refused(t, "--wal-dir=", "--force-new-cluster"), "run etchedutl snapshot restore")
}
