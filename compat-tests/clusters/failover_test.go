package clusters

import (
	"context"
	"fmt"
	"math/rand"
	"os"
	"slices"
	"strconv"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	. "etched.local/compat-tests/support/harness"
)

const leaderClosedLine = "the leader has closed its connections"

// writers put values of their own in a loop, without a retry. Half of them require a leader, as Kubernetes does.
type writers struct {
	stop    context.CancelFunc
	running sync.WaitGroup

	mu           sync.Mutex
	acknowledged [][]string
	errors       []error
	longest      time.Duration
}

func startWriters(t *testing.T, members []*Server, prefix string) *writers {
	t.Helper()
	return startWritersVia(t, members, prefix, func(s *Server) *clientv3.Client { return client(t, s) })
}

// startWritersVia is startWriters for members that require TLS or a login.
func startWritersVia(t *testing.T, members []*Server, prefix string, connect func(*Server) *clientv3.Client) *writers {
	t.Helper()
	ctx, stop := context.WithCancel(context.Background())
	w := &writers{stop: stop, acknowledged: make([][]string, 2*len(members))}
	t.Cleanup(w.end)
	for number := range w.acknowledged {
		c := connect(members[number/2])
		w.running.Go(func() {
			for n := 0; ctx.Err() == nil; n++ {
				w.write(c, number, fmt.Sprintf("%s/%d/%d", prefix, number, n))
			}
		})
	}
	w.await(t)
	return w
}

func (w *writers) write(c *clientv3.Client, number int, key string) {
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	if number%2 == 0 {
		ctx = clientv3.WithRequireLeader(ctx)
	}
	start := time.Now()
	_, err := c.Put(ctx, key, "v")
	w.mu.Lock()
	w.longest = max(w.longest, time.Since(start))
	if err == nil {
		w.acknowledged[number] = append(w.acknowledged[number], key)
	} else {
		w.errors = append(w.errors, err)
	}
	w.mu.Unlock()
	// The other tests need the processors too.
	time.Sleep(15 * time.Millisecond)
}

// await waits until each writer has had three more writes acknowledged.
func (w *writers) await(t *testing.T) {
	t.Helper()
	for number := range w.acknowledged {
		count := func() int {
			w.mu.Lock()
			defer w.mu.Unlock()
			return len(w.acknowledged[number])
		}
		before := count()
		Within(t, time.Minute, "writes", func() bool { return count() >= before+3 })
	}
}

func (w *writers) end() {
	w.stop()
	w.running.Wait()
}

// expectOnce ends the writers. Each acknowledged write must be there, and no key was written twice.
func (w *writers) expectOnce(t *testing.T, server *Server, prefix string) {
	t.Helper()
	w.expectOnceVia(t, client(t, server), prefix)
}

func (w *writers) expectOnceVia(t *testing.T, c *clientv3.Client, prefix string) {
	t.Helper()
	w.end()
	stored, err := c.Get(soon(t), prefix+"/", clientv3.WithPrefix(), clientv3.WithKeysOnly())
	require.NoError(t, err)
	present := map[string]bool{}
	for _, kv := range stored.Kvs {
		require.EqualValues(t, 1, kv.Version, "%s", kv.Key)
		present[string(kv.Key)] = true
	}
	for _, key := range slices.Concat(w.acknowledged...) {
		require.True(t, present[key], key)
	}
}

func term(t *testing.T, s *Server) uint64 {
	t.Helper()
	status, err := client(t, s).Status(soon(t), s.Client)
	require.NoError(t, err)
	return status.RaftTerm
}

//test:timed
func TestFollowerClientsSeeNoErrorsWhenLeaderIsKilled(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	const electionTimeout = 8 * time.Second
	members := StartCluster(t, []Kind{Etched, Etched, Etched}, fmt.Sprint("--election-timeout=", electionTimeout.Milliseconds())).Members
	kills, _ := strconv.Atoi(os.Getenv("ETCHED_KILLS"))
	var waits []time.Duration
	for range max(kills, 3) {
		oldLeader := leader(t, members)
		others, prefix := without(members, oldLeader), fmt.Sprint("term-", term(t, oldLeader))
		follower := client(t, others[0])
		lease := leased(t, follower)
		w := startWriters(t, others, prefix)
		start := time.Now()
		oldLeader.Kill()
		_, err := follower.KeepAliveOnce(soon(t), lease)
		require.NoError(t, err)
		ttl, err := follower.TimeToLive(soon(t), lease)
		require.NoError(t, err)
		require.Positive(t, ttl.TTL)
		_, err = follower.Get(soon(t), "leased")
		require.NoError(t, err)
		require.Less(t, time.Since(start), electionTimeout-time.Second, "no election timeout has passed")
		w.await(t)
		w.expectOnce(t, others[0], prefix)
		require.Empty(t, w.errors)
		waits = append(waits, w.longest)
		oldLeader.Restart(t)
	}
	slices.Sort(waits)
	t.Logf("the longest wait at each of %d kills: median %v, p95 %v, maximum %v",
		len(waits), waits[len(waits)/2], waits[(len(waits)*95+99)/100-1], waits[len(waits)-1])
}

func TestWritesLostByFrozenLeaderAreAppliedOnce(t *testing.T) {
	t.Parallel()
	each(t, func(t *testing.T, kinds []Kind) {
		members := StartCluster(t, kinds).Members
		oldLeader := members[0]
		lead(t, members, oldLeader)
		w := startWriters(t, members[1:], "frozen")
		require.NoError(t, syscall.Kill(oldLeader.Pid(), syscall.SIGSTOP))
		w.await(t)
		// It finds the old proposals in its connections.
		require.NoError(t, syscall.Kill(oldLeader.Pid(), syscall.SIGCONT))
		put(t, client(t, oldLeader), "after", "v")
		w.expectOnce(t, oldLeader, "frozen")
		if !slices.ContainsFunc(members, (*Server).Real) {
			require.Empty(t, w.errors)
		}
	})
}

func TestElectionWaitsForTimeoutWithoutFastFailover(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, []Kind{Etched, Etched, Etched}, "--feature-gates=FastFailover=false").Members
	oldLeader := leader(t, members)
	oldLeader.Kill()
	for _, s := range without(members, oldLeader) {
		put(t, client(t, s), "key", "v")
		require.NotContains(t, s.Log(), leaderClosedLine)
	}
}

// ETCHED_RESETS_FOR=1h makes it a long run.
func TestResetLinksCauseNoElectionOrLostWrite(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	duration, _ := time.ParseDuration(os.Getenv("ETCHED_RESETS_FOR"))
	cluster := PrepareCluster(t, []Kind{Etched, Etched, Etched}, "--election-timeout=5000")
	relays := cluster.Relay(t)
	cluster.Begin(t)
	members := cluster.Members
	first := leader(t, members)
	before, w := term(t, first), startWriters(t, members, "reset")
	rounds := 0
	for start := time.Now(); rounds < 3 || time.Since(start) < duration; rounds++ {
		relays[members[rand.Intn(len(members))]].Reset()
		w.await(t)
		relays[first].Stop()
		// The proxy is down for longer than a dead leader needs to be noticed.
		time.Sleep(60 * time.Millisecond)
		relays[first].Start(t)
		w.await(t)
	}
	t.Logf("%d resets and restarts, %d errors, longest wait %v", rounds, len(w.errors), w.longest)
	w.expectOnce(t, first, "reset")
	require.Empty(t, w.errors)
	for _, s := range members {
		require.Equal(t, before, term(t, s))
	}
}

func TestMemberWithAvoidLeadershipTransfersLeadership(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, []Kind{Etched, Etched, Etched}, StableLeader).Members
	small := members[0]
	small.Stop(t)
	small.RestartWith(t, "--feature-gates=AvoidLeadership=true")
	findCandidate := func() (found *Server) {
		Within(t, time.Minute, "a willing leader", func() bool {
			found = leader(t, members)
			return found != small
		})
		return found
	}
	_, err := client(t, findCandidate()).MoveLeader(soon(t), id(t, small))
	require.NoError(t, err)
	findCandidate()
	awaitLine(t, small, "this member avoids the leadership")
}

// ETCHED_OLD_BIN names the program of an earlier release.
func TestRollingUpgradeFromAnEarlierReleaseAppliesEachWriteOnce(t *testing.T) {
	t.Parallel()
	if os.Getenv("ETCHED_OLD_BIN") == "" {
		t.Skip("[needs $ETCHED_OLD_BIN]")
	}
	const old = Kind("etched_old")
	members := StartCluster(t, []Kind{old, old, old}).Members
	for _, next := range members {
		// The leader is killed in each mixture, under writes at both others.
		for _, victim := range []*Server{members[0], next} {
			lead(t, members, victim)
			others, prefix := without(members, victim), fmt.Sprint("term-", term(t, victim))
			w := startWriters(t, others, prefix)
			victim.Kill()
			w.await(t)
			if victim == next {
				victim.Kind = Etched
			}
			victim.Restart(t)
			w.expectOnce(t, victim, prefix)
		}
	}
	sameHash(t, members)
}
