package clusters

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	. "etched.local/compat-tests/support/harness"
)

// sameMembers waits until each of these says the same of who is in the cluster, and gives that.
func sameMembers(t *testing.T, members []*Server) (list []*pb.Member) {
	t.Helper()
	Within(t, 20*time.Second, "the same members everywhere", func() bool {
		var first string
		for number, s := range members {
			answer, err := client(t, s).MemberList(soon(t))
			if err != nil {
				return false
			}
			list = answer.Members
			byName(list)
			if number == 0 {
				first = fmt.Sprint(list)
			} else if fmt.Sprint(list) != first {
				return false
			}
		}
		return true
	})
	return list
}

func TestMembersChangeByWayOfEitherKindWhileEitherLeads(t *testing.T) {
	t.Parallel()
	for _, kind := range []Kind{Etched, Etcd} {
		t.Run(fmt.Sprint(kind, " leads"), func(t *testing.T) {
			t.Parallel()
			cluster := StartCluster(t, []Kind{kind, Etched, Etcd}, StableLeader)
			stay := cluster.Members
			for _, by := range stay {
				lead(t, stay, stay[0])
				changeMembers(t, cluster, stay, by)
			}
		})
	}
}

// changeMembers takes a member of the leader's kind into the cluster and out again, by way of `by`.
func changeMembers(t *testing.T, cluster *Cluster, stay []*Server, by *Server) {
	t.Helper()
	c := client(t, by)
	gone := slices.Clone(cluster.Members[len(stay):])
	next := added(t, cluster, by, stay[0].Kind, gone...)
	all := append(slices.Clone(stay), next)
	put(t, client(t, next), "by "+by.Name(), "v")
	isThere := func(number uint64) func(*pb.Member) bool {
		return func(member *pb.Member) bool { return member.ID == number }
	}
	number := id(t, next)
	other := strings.Replace(next.PeerURL(), "127.0.0.1", "localhost", 1)
	if _, err := c.MemberUpdate(soon(t), number, []string{other}); err != nil {
		t.Fatalf("an update by way of %s: %v", by.Kind, err)
	}
	list := sameMembers(t, all)
	at := slices.IndexFunc(list, isThere(number))
	if at < 0 || len(list) != len(all) || list[at].IsLearner || !slices.Equal(list[at].PeerURLs, []string{other}) {
		t.Fatalf("after changes by way of %s: %v", by.Kind, list)
	}
	// Others reach it where it is now.
	next.Stop(t)
	next.Restart(t)
	get(t, client(t, next), "by "+by.Name(), "v")
	sameHash(t, all)
	Within(t, 20*time.Second, "a removal by way of "+string(by.Kind), func() bool {
		_, err := c.MemberRemove(soon(t), number)
		return err == nil
	})
	Within(t, 20*time.Second, "the end of the removed member", func() bool { return !next.Alive() })
	// A voter that was never started.
	spare := "http://" + FreePort(t)
	var added *pb.Member
	Within(t, 20*time.Second, "an addition by way of "+string(by.Kind), func() bool {
		answer, err := c.MemberAdd(soon(t), []string{spare})
		if err == nil {
			added = answer.Member
		}
		return err == nil
	})
	if list := sameMembers(t, stay); !slices.ContainsFunc(list, isThere(added.ID)) {
		t.Fatalf("%v is not there: %v", added, list)
	}
	if _, err := c.MemberRemove(soon(t), added.ID); err != nil {
		t.Fatalf("a removal by way of %s: %v", by.Kind, err)
	}
	if list := sameMembers(t, stay); len(list) != len(stay) || slices.ContainsFunc(list, isThere(number)) {
		t.Fatalf("after removals by way of %s: %v", by.Kind, list)
	}
	sameHash(t, stay)
}

// etcd's members send what clients write to the removed leader until there is another one: it is lost, and the clients hear of
// a timeout.
func TestWritesWaitForTheNextLeaderWhereTheLeaderWasRemoved(t *testing.T) {
	t.Parallel()
	members := StartCluster(t, []Kind{Etched, Etched, Etched}, "--strict-reconfig-check=false").Members
	first := leader(t, members)
	writer, gone := client(t, without(members, first)[0]), id(t, first)
	if _, err := writer.MemberRemove(soon(t), gone); err != nil {
		t.Fatal(err)
	}
	if _, err := writer.Put(soon(t), "k", "v"); err != nil {
		t.Error(err)
	}
}

// A cluster without a leader waits for an election timeout, which is long here, before it has another one.
//
//test:timed
func TestWritesGoOnWhileTheLeaderIsRemoved(t *testing.T) {
	t.Parallel()
	for _, kind := range []Kind{Etcd, Etched} {
		for _, way := range []string{"the leader", "a follower"} {
			t.Run(fmt.Sprint("by way of ", way, "/", kind), func(t *testing.T) {
				t.Parallel()
				members := StartCluster(t, []Kind{kind, kind, kind}, "--election-timeout=10000", "--strict-reconfig-check=false").Members
				first := leader(t, members)
				stays := without(members, first)
				by, gone := stays[0], id(t, first)
				if way == "the leader" {
					by = first
				}
				ctx, stop := context.WithTimeout(t.Context(), time.Minute)
				defer stop()
				began := time.Now()
				// etcd's leader may end before it has answered.
				if _, err := client(t, by).MemberRemove(ctx, gone); err != nil && !first.Real() {
					t.Fatal(err)
				}
				removed := time.Since(began)
				writer := client(t, stays[1])
				Within(t, time.Minute, "a write", func() bool {
					_, err := writer.Put(ctx, "k", "v")
					return err == nil
				})
				all := time.Since(began)
				t.Logf("removed after %v, the next write was done after %v", removed, all)
				if !first.Real() && all > 5*time.Second {
					t.Error("there was no leader in between")
				}
				Within(t, 40*time.Second, "the end of the removed member", func() bool { return !first.Alive() })
			})
		}
	}
}
