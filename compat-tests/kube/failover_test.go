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
	"go.uber.org/zap"

	"etched.local/compat-tests/support/harness"
)

// leadElsewhere returns the leader, which is not the member of the apiserver.
func (c *Case) leadElsewhere() (leader *harness.Server) {
	c.Helper()
	clients := map[*harness.Server]*clientv3.Client{}
	for _, s := range c.Members {
		clients[s] = need(clientv3.New(clientv3.Config{Endpoints: []string{s.Client}, Logger: zap.NewNop()}))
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
	measured, kills := kinds, 2
	if number, err := strconv.Atoi(os.Getenv("KUBE_KILLS")); err == nil {
		kills = number
	} else {
		measured = []harness.Kind{harness.Etched}
	}
	cluster := func(t *testing.T, kind harness.Kind) *Cluster { return start(t, kind, Options{Members: 3}) }
	t.Parallel()
	onEach(t, measured, func(c *Case) {
		var running sync.WaitGroup
		var ends atomic.Bool
		var failed atomic.Int64
		made, slowest := make([]atomic.Int64, 4), make([]time.Duration, 4)
		for writer := range made {
			running.Go(func() {
				for n := 0; !ends.Load(); n++ {
					began, object := time.Now(), configMap(fmt.Sprintf("w%d-%d", writer, n), "1")
					answer, err := c.Apiserver().Ask(c.Context(), http.MethodPost, c.ConfigMaps(), object)
					slowest[writer] = max(slowest[writer], time.Since(began))
					if err == nil && answer.Code == http.StatusCreated {
						made[writer].Add(1)
					} else {
						failed.Add(1)
					}
				}
			})
		}
		defer running.Wait()
		defer ends.Store(true)
		for range kills {
			leader := c.leadElsewhere()
			leader.Kill()
			for writer := range made {
				before := made[writer].Load()
				c.Eventually("writes go on", func() bool { return made[writer].Load() >= before+3 })
			}
			leader.Restart(c)
		}
		ends.Store(true)
		running.Wait()
		c.Logf("%s, %d kills: %d requests failed, the slowest took %v", c.Kind, kills, failed.Load(), slices.Max(slowest))
		if c.Store.Real() {
			c.ForgiveComplaints()
		} else {
			require.Zero(c, failed.Load())
		}
	}, cluster)
}
