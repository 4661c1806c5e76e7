// Package clusters has several members in one cluster, etcd's and etched's in every mixture: what is written at one is
// read at each, members come and go, and the hash of all keys is the same everywhere. What they say to each other at
// /raft and beside it has to be etcd's for that.
package clusters

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"

	. "etched.local/compat-tests/support/harness"
)

var mixtures = [][]Kind{
	{Etched, Etched, Etched},
	{Etcd, Etcd, Etched},
	{Etched, Etched, Etcd},
}

func each(t *testing.T, body func(t *testing.T, kinds []Kind)) {
	for _, kinds := range mixtures {
		t.Run(strings.Trim(fmt.Sprint(kinds), "[]"), func(t *testing.T) {
			t.Parallel()
			body(t, kinds)
		})
	}
}

func client(t *testing.T, s *Server) *clientv3.Client { return ClientOf(t, s) }

func soon(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), Deadline)
	t.Cleanup(cancel)
	return ctx
}

// put writes, and tries again while the cluster has no leader.
func put(t *testing.T, c *clientv3.Client, key, value string) {
	t.Helper()
	Within(t, 20*time.Second, "put of "+key, func() bool {
		ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
		defer cancel()
		_, err := c.Put(ctx, key, value)
		return err == nil
	})
}

// get reads, and tries again while the cluster has no leader; what it reads must be right the first time.
func get(t *testing.T, c *clientv3.Client, key, want string) {
	t.Helper()
	var answer *clientv3.GetResponse
	Within(t, 20*time.Second, "get of "+key, func() bool {
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		defer cancel()
		var err error
		answer, err = c.Get(ctx, key)
		return err == nil
	})
	if len(answer.Kvs) != 1 || string(answer.Kvs[0].Value) != want {
		t.Fatalf("get of %s: %v, want %s", key, answer.Kvs, want)
	}
}

// sameHash waits until all members have the same keys and history.
func sameHash(t *testing.T, members []*Server) {
	t.Helper()
	sameHashes(t, members, func(s *Server) *clientv3.Client { return client(t, s) })
}

// Revisions whose hashes are compared beside the newest one, spread over all that are not compacted.
var hashedRevisions = GateOrAll[int64](20, 100)

// sameHashes does so by clients that may ask for hashes.
func sameHashes(t *testing.T, members []*Server, by func(*Server) *clientv3.Client) {
	t.Helper()
	clients := make([]*clientv3.Client, len(members))
	for number, s := range members {
		clients[number] = by(s)
	}
	hashes := func(revision int64) (seen []string, newest, floor int64) {
		for number, c := range clients {
			hash, err := c.HashKV(soon(t), members[number].URL(), revision)
			if err != nil {
				seen = append(seen, fmt.Sprint(members[number].Name(), ": ", err))
				continue
			}
			seen = append(seen, fmt.Sprint(hash.Hash, " at ", hash.HashRevision, " from ", hash.CompactRevision))
			newest, floor = hash.HashRevision, hash.CompactRevision
		}
		return seen, newest, floor
	}
	same := func(seen []string) bool {
		return !slices.ContainsFunc(seen, func(one string) bool { return one != seen[0] })
	}
	var newest, floor int64
	Within(t, 20*time.Second, "equal hashes", func() bool {
		var seen []string
		seen, newest, floor = hashes(0)
		return newest > 0 && same(seen)
	})
	// For the compacted revision itself, members that compacted keep the old hash. A member that got a snapshot computes it again.
	first := max(1, floor+1)
	for revision := first; revision < newest; revision += 1 + (newest-first)/hashedRevisions {
		if seen, _, _ := hashes(revision); !same(seen) {
			t.Errorf("at revision %d of %d to %d: %q", revision, first, newest, seen)
		}
	}
}

func leader(t *testing.T, members []*Server) *Server {
	t.Helper()
	var found *Server
	Within(t, 20*time.Second, "a leader", func() bool {
		for _, s := range members {
			status, err := client(t, s).Status(soon(t), s.URL())
			if err == nil && status.Leader == status.Header.MemberId {
				found = s
				return true
			}
		}
		return false
	})
	return found
}

// lead makes a member the leader.
func lead(t *testing.T, members []*Server, s *Server) {
	t.Helper()
	Within(t, 20*time.Second, "leadership", func() bool {
		from := leader(t, members)
		if from != s {
			_, _ = client(t, from).MoveLeader(soon(t), id(t, s))
		}
		return from == s
	})
}

func id(t *testing.T, s *Server) uint64 {
	t.Helper()
	status, err := client(t, s).Status(soon(t), s.URL())
	require.NoError(t, err)
	return status.Header.MemberId
}

func TestWhatIsWrittenAtOneMemberIsReadAtEach(t *testing.T) {
	t.Parallel()
	each(t, func(t *testing.T, kinds []Kind) {
		// All of it goes over /raft of the peer ports.
		members := StartCluster(t, kinds, StableLeader).Members
		for number, s := range members {
			put(t, client(t, s), fmt.Sprint("k", number), fmt.Sprint("v", number))
		}
		for _, s := range members {
			for number := range members {
				get(t, client(t, s), fmt.Sprint("k", number), fmt.Sprint("v", number))
			}
		}
		var lists []string
		for _, s := range members {
			list, err := client(t, s).MemberList(soon(t))
			if err != nil || len(list.Members) != len(members) {
				t.Fatal(list, err)
			}
			lists = append(lists, fmt.Sprint(list.Members))
		}
		for _, list := range lists {
			if list != lists[0] {
				t.Fatalf("members differ: %v", lists)
			}
		}
		sameHash(t, members)
	})
}

func TestWritesGoOnWhenTheLeaderIsKilledAndItCatchesUp(t *testing.T) {
	t.Parallel()
	each(t, func(t *testing.T, kinds []Kind) {
		members := StartCluster(t, kinds).Members
		put(t, client(t, members[0]), "before", "1")
		for round := range members {
			gone := leader(t, members)
			gone.Kill()
			var others []*Server
			for _, s := range members {
				if s != gone {
					others = append(others, s)
				}
			}
			put(t, client(t, others[round%2]), fmt.Sprint("during", round), "2")
			get(t, client(t, others[(round+1)%2]), "before", "1")
			gone.Restart(t)
			get(t, client(t, gone), fmt.Sprint("during", round), "2")
			sameHash(t, members)
		}
	})
}

func TestLeadershipMovesToWhoeverIsAsked(t *testing.T) {
	t.Parallel()
	each(t, func(t *testing.T, kinds []Kind) {
		members := StartCluster(t, kinds, StableLeader).Members
		for _, s := range members {
			from, to := leader(t, members), id(t, s)
			if _, err := client(t, from).MoveLeader(soon(t), to); err != nil {
				t.Fatal(err)
			}
			if now := leader(t, members); now != s {
				t.Fatalf("%x was asked to lead, but %x does", to, id(t, now))
			}
			put(t, client(t, from), "k", s.URL())
			_, err := client(t, from).MoveLeader(soon(t), to)
			if from != s && (err == nil || !strings.Contains(err.Error(), "not leader")) {
				t.Fatalf("a follower moved the leader: %v", err)
			}
		}
	})
}

// Without that the others would wait for ten seconds before one of them asks for votes.
//
//test:timed
func TestALeaderThatIsStoppedHandsOverFirst(t *testing.T) {
	t.Parallel()
	members := StartCluster(t, []Kind{Etched, Etched, Etcd}, "--election-timeout=10000").Members
	lead(t, members, members[0])
	began := time.Now()
	members[0].Stop(t)
	put(t, client(t, members[1]), "after", "1")
	if took := time.Since(began); took > 8*time.Second {
		t.Errorf("the next write was taken after %v", took)
	}
}

func TestLeasesAreKeptAliveByWayOfAnyMember(t *testing.T) {
	t.Parallel()
	each(t, func(t *testing.T, kinds []Kind) {
		members := StartCluster(t, kinds, StableLeader).Members
		for number, s := range members {
			c := client(t, s)
			lease, err := c.Grant(soon(t), 60)
			require.NoError(t, err)
			key := fmt.Sprint("leased", number)
			if _, err := c.Put(soon(t), key, "v", clientv3.WithLease(lease.ID)); err != nil {
				t.Fatal(err)
			}
			for _, other := range members {
				alive, err := client(t, other).KeepAliveOnce(soon(t), lease.ID)
				if err != nil || alive.TTL != 60 {
					t.Fatal(alive, err)
				}
				left, err := client(t, other).TimeToLive(soon(t), lease.ID, clientv3.WithAttachedKeys())
				if err != nil || left.GrantedTTL != 60 || left.TTL < 50 || len(left.Keys) != 1 {
					t.Fatal(left, err)
				}
			}
		}
		none, err := client(t, members[0]).TimeToLive(soon(t), 12345)
		if err != nil || none.TTL != -1 {
			t.Fatal(none, err)
		}
		short, err := client(t, members[1]).Grant(soon(t), leaseSeconds)
		require.NoError(t, err)
		if _, err := client(t, members[2]).Put(soon(t), "short", "v", clientv3.WithLease(short.ID)); err != nil {
			t.Fatal(err)
		}
		Within(t, 20*time.Second, "the end of a lease", func() bool {
			answer, err := client(t, members[0]).Get(soon(t), "short")
			return err == nil && len(answer.Kvs) == 0
		})
		sameHash(t, members)
	})
}

//test:long
func TestMembersComeAndGo(t *testing.T) {
	t.Parallel()
	each(t, func(t *testing.T, kinds []Kind) {
		cluster := StartCluster(t, kinds[:1])
		first := cluster.Members[0]
		c := client(t, first)
		for number := range 50 {
			put(t, c, fmt.Sprint("k", number), "v")
		}
		second := cluster.Prepare(t, kinds[1])
		if _, err := c.MemberAdd(soon(t), []string{second.PeerURL()}); err != nil {
			t.Fatal(err)
		}
		cluster.Join(t, second)
		get(t, client(t, second), "k49", "v")
		third := cluster.Prepare(t, kinds[2])
		var added *clientv3.MemberAddResponse
		Within(t, 20*time.Second, "five seconds in which all were connected", func() bool {
			var err error
			added, err = client(t, second).MemberAddAsLearner(soon(t), []string{third.PeerURL()})
			return err == nil
		})
		sameMembers(t, cluster.Members)
		cluster.Join(t, third)
		learner := client(t, third)
		if _, err := learner.Put(soon(t), "a", "b"); err == nil || !strings.Contains(err.Error(), "not supported for learner") {
			t.Fatalf("a learner took a write: %v", err)
		}
		Within(t, 20*time.Second, "a read at the learner", func() bool {
			answer, err := learner.Get(soon(t), "k7", clientv3.WithSerializable())
			return err == nil && len(answer.Kvs) == 1
		})
		Within(t, 20*time.Second, "a promotion by way of any member", func() bool {
			_, err := client(t, second).MemberPromote(soon(t), added.Member.ID)
			return err == nil
		})
		_, err := c.MemberPromote(soon(t), added.Member.ID)
		if err == nil || !strings.Contains(err.Error(), "can only promote a learner member") {
			t.Fatalf("a voter was promoted: %v", err)
		}
		put(t, learner, "a", "b")
		sameHash(t, cluster.Members)
		gone := id(t, second)
		Within(t, 20*time.Second, "a removal", func() bool {
			_, err := c.MemberRemove(soon(t), gone)
			return err == nil
		})
		Within(t, 20*time.Second, "the end of the removed member, with the reason", func() bool {
			const reason = "the member has been permanently removed from the cluster"
			return !second.Alive() && strings.Contains(second.Log(), reason)
		})
		put(t, learner, "after", "1")
		list, err := c.MemberList(soon(t))
		if err != nil || len(list.Members) != 2 {
			t.Fatal(list, err)
		}
		sameHash(t, []*Server{first, third})
	})
}

func TestMembersTalkOverTLS(t *testing.T) {
	t.Parallel()
	each(t, func(t *testing.T, kinds []Kind) {
		members := StartCluster(t, kinds, StableLeader, "--peer-auto-tls").Members
		for number, s := range members {
			put(t, client(t, s), fmt.Sprint("k", number), "v")
		}
		// Asked of the leader at its peer URL.
		for _, s := range members {
			lease, err := client(t, s).Grant(soon(t), 60)
			require.NoError(t, err)
			if _, err := client(t, s).KeepAliveOnce(soon(t), lease.ID); err != nil {
				t.Fatal(err)
			}
		}
		sameHash(t, members)
	})
}

// putKeys puts this many keys by way of all members in turn.
func putKeys(t *testing.T, members []*Server, count int) {
	t.Helper()
	for number := range count {
		put(t, client(t, members[number%len(members)]), fmt.Sprint("k", number), "v")
	}
}

// getKeys reads the keys of putKeys by way of all members in turn.
func getKeys(t *testing.T, members []*Server, count int) {
	t.Helper()
	for number := range count {
		get(t, client(t, members[number%len(members)]), fmt.Sprint("k", number), "v")
	}
}

func TestAClusterOfEtcdBecomesOneOfEtchedMemberByMember(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	for _, kind := range []Kind{Etcd, etcd36} {
		t.Run(string(kind), func(t *testing.T) {
			t.Parallel()
			members := StartCluster(t, []Kind{kind, kind, kind}).Members
			putKeys(t, members, 100)
			for round, s := range members {
				s.Stop(t)
				put(t, client(t, members[(round+1)%3]), fmt.Sprint("without", round), "v")
				s.Kind = Etched
				s.Restart(t)
				get(t, client(t, s), fmt.Sprint("without", round), "v")
				put(t, client(t, s), fmt.Sprint("with", round), "v")
				sameHash(t, members)
			}
			getKeys(t, members, 100)
			stored(t, members, "3.7.0")
		})
	}
}

// byName puts members in an order that does not depend on an id that a server made.
func byName(members []*pb.Member) {
	slices.SortFunc(members, func(one, other *pb.Member) int { return strings.Compare(one.Name, other.Name) })
}

func TestAClusterOfEtchedBecomesOneOfEtcdMemberByMember(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, []Kind{Etched, Etched, Etched}).Members
	putKeys(t, members, 100)
	for round, s := range members {
		before := id(t, s)
		if round%2 == 0 {
			s.Stop(t)
		} else {
			s.Kill()
		}
		put(t, client(t, members[(round+1)%3]), fmt.Sprint("without", round), "v")
		s.ConvertToEtcd(t)
		s.Restart(t)
		get(t, client(t, s), fmt.Sprint("without", round), "v")
		put(t, client(t, s), fmt.Sprint("with", round), "v")
		sameHash(t, members)
		if after := id(t, s); after != before {
			t.Errorf("member %x is %x now", before, after)
		}
	}
	getKeys(t, members, 100)
}

func TestAClusterOfEtchedBecomesOneOfEtcdAtOnce(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, []Kind{Etched, Etched, Etched}).Members
	putKeys(t, members, 300)
	for _, s := range members {
		s.Kill()
	}
	for _, s := range members {
		s.ConvertToEtcd(t)
	}
	RestartAll(t, members)
	getKeys(t, members, 300)
	put(t, client(t, members[0]), "after", "v")
	sameHash(t, members)
}

func TestALoneMemberRefusesTheSameChanges(t *testing.T) {
	OnBoth(t, func(c *Case) {
		members := c.Cluster
		for _, urls := range [][]string{{}, {""}, {"http://a"}, {"ftp://a:1"}, {"http://a:1/x"}, {"a:1"}} {
			_, err := members.MemberAdd(c.Context(), &pb.MemberAddRequest{PeerURLs: urls})
			c.RecordError(fmt.Sprint("add ", urls), err)
		}
		_, err := members.MemberRemove(c.Context(), &pb.MemberRemoveRequest{ID: 5})
		c.RecordError("remove of nobody", err)
		_, err = members.MemberPromote(c.Context(), &pb.MemberPromoteRequest{ID: 5})
		c.RecordError("promotion of nobody", err)
		_, err = members.MemberUpdate(c.Context(), &pb.MemberUpdateRequest{ID: 5, PeerURLs: []string{"http://a:1"}})
		c.RecordError("update of nobody", err)
		learner := &pb.MemberAddRequest{PeerURLs: []string{"http://127.0.0.1:9"}, IsLearner: true}
		added, err := members.MemberAdd(c.Context(), learner)
		require.NoError(c, err)
		c.Mask(added.Member.ID, "learner")
		byName(added.Members)
		c.Record("a learner is added", added)
		learner.PeerURLs = []string{"http://127.0.0.1:9", "http://127.0.0.1:8"}
		_, err = members.MemberAdd(c.Context(), learner)
		c.Refused("another one with the same URL", err, codes.FailedPrecondition, "etcdserver: Peer URLs already exists")
		// An id follows from the URLs and the current second. So only a call in the same second gets the same id.
		host := 0
		c.Eventually("two equal calls in one second", func() bool {
			host++
			learner.PeerURLs = []string{fmt.Sprintf("http://127.0.1.%d:9", host)}
			first, failure := members.MemberAdd(c.Context(), learner)
			require.NoError(c, failure)
			_, err = members.MemberAdd(c.Context(), learner)
			_, failure = members.MemberRemove(c.Context(), &pb.MemberRemoveRequest{ID: first.Member.ID})
			require.NoError(c, failure)
			return !strings.Contains(fmt.Sprint(err), "Peer URLs already exists")
		})
		c.Refused("the same again", err, codes.FailedPrecondition, "etcdserver: member ID already exist")
		learner.PeerURLs = []string{"http://127.0.0.1:10"}
		second, err := members.MemberAdd(c.Context(), learner)
		require.NoError(c, err)
		learner.PeerURLs = []string{"http://127.0.0.1:12"}
		_, err = members.MemberAdd(c.Context(), learner)
		c.Refused("one more than there may be", err, codes.FailedPrecondition, "etcdserver: too many learner members in cluster")
		if _, err := members.MemberRemove(c.Context(), &pb.MemberRemoveRequest{ID: second.Member.ID}); err != nil {
			c.Fatal(err)
		}
		_, err = members.MemberPromote(c.Context(), &pb.MemberPromoteRequest{ID: added.Member.ID})
		c.RecordError("promotion of one that is not there", err)
		update := &pb.MemberUpdateRequest{ID: added.Member.ID, PeerURLs: []string{"http://127.0.0.1:11"}}
		updated, err := members.MemberUpdate(c.Context(), update)
		require.NoError(c, err)
		byName(updated.Members)
		c.Record("update", updated)
		Ask(c, "removal", members.MemberRemove, &pb.MemberRemoveRequest{ID: added.Member.ID})
		_, err = members.MemberRemove(c.Context(), &pb.MemberRemoveRequest{ID: added.Member.ID})
		c.RecordError("removal of one that is gone", err)
		list, err := members.MemberList(c.Context(), &pb.MemberListRequest{Linearizable: true})
		if err != nil || len(list.Members) != 1 {
			c.Fatal(list, err)
		}
		_, err = members.MemberRemove(c.Context(), &pb.MemberRemoveRequest{ID: list.Members[0].ID})
		c.RecordError("removal of the last", err)
	}, "--strict-reconfig-check", "--max-learners=2")
}
