package kube

import (
	"fmt"
	"net/http"
	"os"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etched.local/compat-tests/support/harness"
)

// moveLeaderAway makes sure that the apiserver's member does not lead, and returns the leader.
func (c *Case) moveLeaderAway() (leader *harness.Server) {
	c.Helper()
	clients := map[*harness.Server]*clientv3.Client{}
	for _, s := range c.Members {
		clients[s] = harness.ClientOf(c, s)
		defer clients[s].Close()
	}
	c.Eventually("another member leads", func() bool {
		var other uint64
		for _, s := range c.Members {
			status := need(clients[s].Status(c.Context(), s.Client))
			if status.Leader == status.Header.MemberId {
				leader = s
			} else {
				other = status.Header.MemberId
			}
		}
		if leader == c.Store {
			_, _ = clients[leader].MoveLeader(c.Context(), other)
			leader = nil
		}
		return leader != nil
	})
	return leader
}

// KUBE_KILLS=20 measures both servers, and prints the figures with -v.
func TestApiserverOnFollowerSeesNoErrorsWhenLeaderIsKilled(t *testing.T) {
	storeKinds, kills := kinds, 2
	if number, err := strconv.Atoi(os.Getenv("KUBE_KILLS")); err == nil {
		kills = number
	} else {
		storeKinds = []harness.Kind{harness.Etched}
	}
	cluster := func(t *testing.T, kind harness.Kind) *Cluster { return start(t, kind, Options{Members: 3}) }
	t.Parallel()
	onEach(t, storeKinds, func(c *Case) {
		var wg sync.WaitGroup
		var stopped atomic.Bool
		var failed atomic.Int64
		created, slowest := make([]atomic.Int64, 4), make([]time.Duration, 4)
		for writer := range created {
			wg.Go(func() {
				for n := 0; !stopped.Load(); n++ {
					start, object := time.Now(), configMap(fmt.Sprintf("w%d-%d", writer, n), "1")
					response, err := c.Apiserver().Ask(c.Context(), http.MethodPost, c.ConfigMaps(), object)
					slowest[writer] = max(slowest[writer], time.Since(start))
					if err == nil && response.Code == http.StatusCreated {
						created[writer].Add(1)
					} else {
						failed.Add(1)
					}
				}
			})
		}
		defer wg.Wait()
		defer stopped.Store(true)
		for range kills {
			leader := c.moveLeaderAway()
			leader.Kill()
			for writer := range created {
				before := created[writer].Load()
				c.Eventually("writes go on", func() bool { return created[writer].Load() >= before+3 })
			}
			leader.Restart(c)
		}
		stopped.Store(true)
		wg.Wait()
		c.Logf("%s, %d kills: %d requests failed, the slowest took %v", c.Kind, kills, failed.Load(), slices.Max(slowest))
		if c.Store.Real() {
			c.ForgiveComplaints()
		} else {
			require.Zero(c, failed.Load())
		}
	}, cluster)
}
