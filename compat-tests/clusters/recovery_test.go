package clusters

import (
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	. "etched.local/compat-tests/support/harness"
)

// added makes a member of this kind one of the cluster, as a learner first, by way of another member.
func added(t *testing.T, cluster *Cluster, by *Server, kind Kind, gone ...*Server) *Server {
	t.Helper()
	next := cluster.Prepare(t, kind)
	var number uint64
	Within(t, 20*time.Second, "five seconds in which all were connected", func() bool {
		answer, err := client(t, by).MemberAddAsLearner(soon(t), []string{next.PeerURL()})
		if err == nil {
			number = answer.Member.ID
		}
		return err == nil
	})
	// It does not start if the member that it asks has not applied the addition yet.
	sameMembers(t, slices.DeleteFunc(slices.Clone(cluster.Members), func(s *Server) bool { return !s.Alive() }))
	cluster.Join(t, next, gone...)
	Within(t, 20*time.Second, "a promotion", func() bool {
		_, err := client(t, by).MemberPromote(soon(t), number)
		return err == nil
	})
	return next
}

// rests waits until a server has had nothing to write for half a second.
func rests(t *testing.T, s *Server) {
	t.Helper()
	syncs := regexp.MustCompile(`(?m)^etcd_disk_(wal_fsync|backend_commit)_duration_seconds_count .*$`)
	var before []string
	same := 0
	Within(t, 20*time.Second, "a disk at rest", func() bool {
		now := syncs.FindAllString(s.Metrics(t), -1)
		if len(now) != 2 {
			t.Fatalf("no such metrics: %v", now)
		}
		if slices.Equal(now, before) {
			same++
		} else {
			before, same = now, 0
		}
		return same >= 25
	})
}

func TestWhoIsLeftOfTwoComesBackAfterAKillAtTheMomentOfTheAnswer(t *testing.T) {
	t.Parallel()
	for _, leads := range []string{"who stays", "who leaves"} {
		for _, asked := range []string{"who stays", "who leaves"} {
			t.Run(fmt.Sprintf("%s leads, %s is asked", leads, asked), func(t *testing.T) {
				t.Parallel()
				members := StartCluster(t, []Kind{Etched, Etched}).Members
				stays := members[0]
				by := map[string]*Server{"who stays": stays, "who leaves": members[1]}
				lead(t, members, by[leads])
				gone := id(t, members[1])
				Within(t, 20*time.Second, "a removal", func() bool {
					_, err := client(t, by[asked]).MemberRemove(soon(t), gone)
					return err == nil
				})
				stays.Kill()
				members[1].Kill()
				stays.Restart(t)
				put(t, client(t, stays), "alone", "v")
			})
		}
	}
}

func TestWhoIsLeftOfAClusterIsForcedIntoANewOneThatGrowsAgain(t *testing.T) {
	t.Parallel()
	each(t, func(t *testing.T, kinds []Kind) {
		cluster := StartCluster(t, kinds)
		left := cluster.Members[2]
		for number, s := range cluster.Members {
			put(t, client(t, s), fmt.Sprint("k", number), "v")
		}
		put(t, client(t, cluster.Members[0]), "last", "v")
		sameHash(t, cluster.Members)
		// An idle member writes that its last entries are committed; without that they would be dropped.
		rests(t, left)
		before := id(t, left)
		for _, s := range cluster.Members {
			s.Kill()
		}
		left.RestartWith(t, "--force-new-cluster")
		list, err := client(t, left).MemberList(soon(t))
		if err != nil || len(list.Members) != 1 || list.Members[0].ID != before {
			t.Fatal(list, err)
		}
		for number := range cluster.Members {
			get(t, client(t, left), fmt.Sprint("k", number), "v")
		}
		get(t, client(t, left), "last", "v")
		put(t, client(t, left), "alone", "v")
		gone := []*Server{cluster.Members[0], cluster.Members[1]}
		members := []*Server{left, added(t, cluster, left, kinds[0], gone...), added(t, cluster, left, kinds[1], gone...)}
		for number, s := range members {
			get(t, client(t, s), "alone", "v")
			put(t, client(t, s), fmt.Sprint("again", number), "v")
		}
		sameHash(t, members)
		// Without the flag it stays in the cluster that has grown since.
		left.Stop(t)
		left.Restart(t)
		get(t, client(t, left), "again2", "v")
		sameHash(t, members)
	})
}

// With an empty directory it would vote again on what it has agreed to. Etcd lets it with "existing".
func TestAMemberWhoseDataIsGoneDoesNotComeBackAsWhoItWas(t *testing.T) {
	t.Parallel()
	cluster := StartCluster(t, []Kind{Etched, Etched, Etched})
	put(t, client(t, cluster.Members[0]), "a", "b")
	// Whichever member it asks must know that it has started before.
	sameMembers(t, cluster.Members)
	lost := cluster.Members[2]
	lost.Kill()
	require.NoError(t, os.RemoveAll(lost.DataDir))
	for _, state := range []string{"new", "existing"} {
		log := lost.Refused(t, "--initial-cluster-state", state)
		if !strings.Contains(log, "has already been bootstrapped") {
			t.Errorf("%s: %s", state, log)
		}
	}
	get(t, client(t, cluster.Members[1]), "a", "b")
}

// Two new members are a majority of three. Etcd lets them serve an empty store beside the old one.
func TestNewMembersDoNotMakeASecondClusterBesideTheOneThatRuns(t *testing.T) {
	t.Parallel()
	cluster := StartCluster(t, []Kind{Etched})
	for range 2 {
		cluster.Members = append(cluster.Members, cluster.Prepare(t, Etched))
	}
	for _, next := range cluster.Members[1:] {
		log := next.Refused(t, "--initial-cluster", cluster.Initial(), "--initial-cluster-state=new")
		require.Contains(t, log, "another cluster already runs")
	}
}

func TestAnAddedMemberThatIsStartedAsNewIsRefusedAndWritesNothing(t *testing.T) {
	t.Parallel()
	cluster := StartCluster(t, []Kind{Etched})
	first, next := cluster.Members[0], cluster.Prepare(t, Etched)
	refused := func(token string) {
		t.Helper()
		members := first.Name() + "=" + first.PeerURL() + "," + next.Name() + "=" + next.PeerURL()
		log := next.Refused(t, "--initial-cluster", members, "--initial-cluster-state=new", "--initial-cluster-token", token)
		require.Contains(t, log, "another cluster already runs")
		require.NoDirExists(t, next.DataDir)
	}
	_, err := client(t, first).MemberAddAsLearner(soon(t), []string{next.PeerURL()})
	require.NoError(t, err)
	refused("etcd-cluster")
	refused("another")
	cluster.Join(t, next)
	// It has served by now, and loses its data.
	next.Kill()
	require.NoError(t, os.RemoveAll(next.DataDir))
	refused("etcd-cluster")
}

//test:long
func TestAClusterOfEtchedBecomesOneOfEtcdByAddingAndRemoving(t *testing.T) {
	t.Parallel()
	cluster := StartCluster(t, []Kind{Etched, Etched, Etched})
	olds := cluster.Members
	putKeys(t, olds, 100)
	var news []*Server
	for round, old := range olds {
		next := added(t, cluster, olds[2], Etcd, olds[:round]...)
		news = append(news, next)
		put(t, client(t, old), fmt.Sprint("with", round), "v")
		get(t, client(t, next), fmt.Sprint("with", round), "v")
		gone := id(t, old)
		Within(t, 20*time.Second, "a removal", func() bool {
			_, err := client(t, next).MemberRemove(soon(t), gone)
			return err == nil
		})
		Within(t, 20*time.Second, "the end of the removed member", func() bool { return !old.Alive() })
		put(t, client(t, next), fmt.Sprint("without", round), "v")
	}
	getKeys(t, news, 100)
	sameHash(t, news)
}

func TestAfterAStopOfAllWhoLacksAFewEntriesGetsTheseAndNoSnapshot(t *testing.T) {
	t.Parallel()
	members := StartCluster(t, []Kind{Etched, Etched, Etched}).Members
	put(t, client(t, members[0]), "early", "v")
	members[0].Stop(t)
	put(t, client(t, members[1]), "late", "v")
	sameHash(t, members[1:])
	members[1].Stop(t)
	members[2].Stop(t)
	RestartAll(t, []*Server{members[0], members[2]})
	get(t, client(t, members[0]), "late", "v")
	if strings.Contains(members[0].Log(), "received and saved database snapshot") {
		t.Error("it got a snapshot of everything")
	}
}

// The version that the cluster has until all of its members were seen is none that a schema has: etcd would not start.
func TestASnapshotFromBeforeAllMembersWereSeenNamesNoSchema(t *testing.T) {
	t.Parallel()
	for _, kind := range []Kind{Etcd, Etched} {
		t.Run(string(kind), func(t *testing.T) {
			t.Parallel()
			cluster := PrepareCluster(t, []Kind{kind, kind, kind})
			cluster.BeginWithout(t, cluster.Members[2])
			Within(t, 20*time.Second, "the first version", func() bool {
				return Rows(t, cluster.Members[0])["cluster"]["clusterVersion"] == "3.0.0"
			})
			if version, there := Rows(t, cluster.Members[0])["meta"]["storageVersion"]; there {
				t.Errorf("it names %s", version)
			}
		})
	}
}
