package clusters

// Leaders that are alive but of no use, and leaders that must stay.

import (
	"context"
	"crypto/rand"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	. "etched.local/compat-tests/support/harness"
)

const handoverLine = "handing leadership to another member"

func handovers(members []*Server) (count int) {
	for _, s := range members {
		count += strings.Count(s.Log(), handoverLine)
	}
	return count
}

// behindRelays starts a cluster that its first member leads.
func behindRelays(t *testing.T, kinds []Kind, roundTrip time.Duration, flags ...string) ([]*Server, map[*Server]*PeerRelay) {
	t.Helper()
	cluster := PrepareCluster(t, kinds, flags...)
	relays := cluster.RelayWithRoundTrip(t, roundTrip)
	cluster.Begin(t)
	lead(t, cluster.Members, cluster.Members[0])
	return cluster.Members, relays
}

// loseLargePackets narrows all links of the victims, and sends a large value to the first one.
func loseLargePackets(t *testing.T, relays map[*Server]*PeerRelay, victims ...*Server) {
	t.Helper()
	allIDs, victimIDs := []uint64{0}, []uint64{}
	for s := range relays {
		allIDs = append(allIDs, id(t, s))
	}
	for _, s := range victims {
		victimIDs = append(victimIDs, id(t, s))
	}
	for s, relay := range relays {
		if slices.Contains(victims, s) {
			relay.Narrow(4000, allIDs...)
		} else {
			relay.Narrow(4000, victimIDs...)
		}
	}
	ctx, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	_, _ = client(t, victims[0]).Put(ctx, "large", strings.Repeat("x", 5000))
}

// starve lets the victims run for 20 ms in every 400, until the test is over.
func starve(t *testing.T, _ map[*Server]*PeerRelay, victims ...*Server) {
	var wg sync.WaitGroup
	t.Cleanup(wg.Wait)
	for _, s := range victims {
		wg.Go(func() {
			for t.Context().Err() == nil {
				_ = syscall.Kill(s.Pid(), syscall.SIGSTOP)
				time.Sleep(380 * time.Millisecond)
				_ = syscall.Kill(s.Pid(), syscall.SIGCONT)
				time.Sleep(20 * time.Millisecond)
			}
		})
	}
}

func TestWritesContinueWhenLeaderLinksDropLargePackets(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members, relays := behindRelays(t, []Kind{Etched, Etched, Etcd}, 0)
	w := startWriters(t, members[1:2], "narrow")
	loseLargePackets(t, relays, members[0])
	w.await(t)
	w.expectOnce(t, members[1], "narrow")
}

// medianPutLatency writes for `duration`. It returns the median time of the writes in the last quarter.
func medianPutLatency(c *clientv3.Client, duration time.Duration) time.Duration {
	var latencies []time.Duration
	for start := time.Now(); time.Since(start) < duration; time.Sleep(30 * time.Millisecond) {
		ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
		sent := time.Now()
		_, _ = c.Put(ctx, "small", "v")
		cancel()
		if time.Since(start) > duration*3/4 {
			latencies = append(latencies, time.Since(sent))
		}
	}
	slices.Sort(latencies)
	return latencies[len(latencies)/2].Round(100 * time.Microsecond)
}

// It measures, so it needs a quiet machine.
func TestUselessLeaderTransfersOnlyToHealthierMember(t *testing.T) {
	Needs(t, "$ETCHED_USELESS_LEADERS")
	NeedsEtched(t)
	kinds := []Kind{Etched, Etched, Etched}
	for fault, inject := range map[string]func(*testing.T, map[*Server]*PeerRelay, ...*Server){"MTU": loseLargePackets, "starved": starve} {
		for name, row := range map[string]struct {
			kinds              []Kind
			flags              []string
			victims, handovers int
		}{
			"etched":               {kinds, nil, 1, 1},
			"one follower is etcd": {[]Kind{Etched, Etched, Etcd}, nil, 1, 1},
			"both are etcd":        {[]Kind{Etched, Etcd, Etcd}, nil, 1, 0},
			"etcd":                 {[]Kind{Etcd, Etcd, Etcd}, nil, 1, 0},
			"all have the fault":   {kinds, nil, 3, 0},
			"the gate is off":      {kinds, []string{"--feature-gates=ReplaceUselessLeader=false"}, 1, 0},
		} {
			t.Run(fault+", "+name, func(t *testing.T) {
				t.Parallel()
				members, relays := behindRelays(t, row.kinds, 0, row.flags...)
				c := client(t, members[2])
				lease := leased(t, c)
				_, err := c.KeepAlive(t.Context(), lease)
				require.NoError(t, err)
				baseline, before, start := medianPutLatency(c, 2*time.Second), term(t, members[2]), time.Now()
				inject(t, relays, members[:row.victims]...)
				for handovers(members) == 0 && time.Since(start) < 10*time.Second {
					time.Sleep(100 * time.Millisecond)
				}
				waited, after := time.Since(start), medianPutLatency(c, 8*time.Second)
				terms := term(t, members[2]) - before
				t.Logf("%d handovers after %.1f s, %d new terms; a put took %v, and takes %v", handovers(members), waited.Seconds(), terms, baseline, after)
				require.Equal(t, row.handovers, handovers(members))
				if row.handovers > 0 {
					require.Less(t, waited, 10*time.Second)
					require.EqualValues(t, 1, terms)
					require.NotSame(t, members[0], leader(t, members))
					get(t, c, "leased", "v")
				}
			})
		}
	}
}

// flood lets so many callers repeat a request at each of these clients for 20 s. It returns the number of answers.
func flood(t *testing.T, clients []*clientv3.Client, callers int, request func(key string) clientv3.Op) int64 {
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	var responses atomic.Int64
	var wg sync.WaitGroup
	for number := range callers * len(clients) {
		wg.Go(func() {
			for ctx.Err() == nil {
				if _, err := clients[number%len(clients)].Do(ctx, request(fmt.Sprint("flood/", number))); err == nil {
					responses.Add(1)
				}
			}
		})
	}
	wg.Wait()
	return responses.Load()
}

// ETCHED_FLOODS_FOR=30m starts it.
func TestFloodsOfDistantMembersCauseNoElection(t *testing.T) {
	Needs(t, "$ETCHED_FLOODS_FOR")
	duration, err := time.ParseDuration(os.Getenv("ETCHED_FLOODS_FOR"))
	require.NoError(t, err)
	large := make([]byte, 256<<10)
	_, _ = rand.Read(large)
	// The default, and what the manual advises for this distance.
	for _, heartbeat := range []int{100, 450} {
		t.Run(fmt.Sprint("heartbeat ", heartbeat), func(t *testing.T) {
			t.Parallel()
			members, _ := behindRelays(t, []Kind{Etched, Etched, Etched}, 150*time.Millisecond, "--auto-compaction-retention=10s",
				fmt.Sprint("--heartbeat-interval=", heartbeat), fmt.Sprint("--election-timeout=", 10*heartbeat))
			memberClients, before := clients(t, members), term(t, members[0])
			var small, big, reads int64
			for start, turn := time.Now(), 0; time.Since(start) < duration; turn++ {
				targets := [][]*clientv3.Client{memberClients[:1], memberClients[1:], memberClients}[turn%3]
				small += flood(t, targets, 500, func(key string) clientv3.Op { return clientv3.OpPut(key, "v") })
				big += flood(t, targets, 8, func(key string) clientv3.Op { return clientv3.OpPut(key, string(large)) })
				reads += flood(t, targets, 8, func(string) clientv3.Op { return clientv3.OpGet("flood/", clientv3.WithPrefix()) })
			}
			changes := term(t, members[0]) - before
			t.Logf("%d small puts, %d large puts, %d lists; %d new terms, %d handovers", small, big, reads, changes, handovers(members))
			for _, s := range members {
				for line := range strings.Lines(s.Log()) {
					if strings.Contains(line, handoverLine) {
						t.Log(line)
					}
				}
			}
			require.Positive(t, min(small, big, reads))
			require.Zero(t, changes)
		})
	}
}
