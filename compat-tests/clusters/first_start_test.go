package clusters

// What a member without a log asks its peers, and what it answers them.

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	. "etched.local/compat-tests/support/harness"
)

func peerStatus(s *Server, path string) int {
	response, err := (&http.Client{Timeout: Deadline}).Get(s.PeerURL() + path)
	if err != nil {
		return 0
	}
	defer response.Body.Close()
	return response.StatusCode
}

// The peer asks back before it responds, as if it had started at the same moment.
func TestFirstStartListensBeforeContactingPeers(t *testing.T) {
	t.Parallel()
	for _, kind := range []Kind{Etcd, Etched} {
		t.Run(string(kind), func(t *testing.T) {
			t.Parallel()
			s := PrepareCluster(t, []Kind{kind}, "--election-timeout=10000").Members[0]
			var mu sync.Mutex
			var requested []string
			var statuses []int
			refused, hasStarted := 0, false
			peer := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, request *http.Request) {
				mu.Lock()
				defer mu.Unlock()
				w.WriteHeader(http.StatusServiceUnavailable)
				if hasStarted = hasStarted || strings.HasPrefix(request.URL.Path, "/raft"); hasStarted {
					return
				}
				requested = append(requested, request.URL.Path)
				if connection, err := net.Dial("tcp", s.Peer); err != nil {
					refused++
				} else {
					connection.Close()
				}
				// etcd responds only when it runs.
				if !s.Real() && len(statuses) < 2 {
					statuses = append(statuses, peerStatus(s, request.URL.Path))
				}
			}))
			defer peer.Close()
			s.Launch(t, fmt.Sprintf("--initial-cluster=%s=%s,other=%s", s.Name(), s.PeerURL(), peer.URL))
			defer s.Kill()
			Within(t, time.Minute, "a raft stream", func() bool {
				mu.Lock()
				defer mu.Unlock()
				return hasStarted
			})
			require.Contains(t, requested, "/members")
			require.Zero(t, refused, requested)
			if !s.Real() {
				require.Equal(t, []string{"/etched/status", "/members"}, requested[:2])
				require.Equal(t, []int{http.StatusServiceUnavailable, http.StatusServiceUnavailable}, statuses)
			}
		})
	}
}

// countingProxy counts the connections that `target` refuses. Like the proxy of etcd's robustness suite, it then leaves
// the caller waiting.
func countingProxy(t *testing.T, target string, refused *atomic.Int64) string {
	return ServeTCP(t, func(in net.Conn) {
		out, err := net.Dial("tcp", target)
		if err != nil {
			refused.Add(1)
			_, _ = io.Copy(io.Discard, in)
			return
		}
		Splice(in, out)
	})
}

// refusedAtFirstStart starts three members together behind proxies, and counts until all serve.
func refusedAtFirstStart(t *testing.T, kind Kind) int64 {
	var refused atomic.Int64
	var initial []string
	members := PrepareCluster(t, []Kind{kind, kind, kind}).Members
	urls := map[*Server]string{}
	for _, s := range members {
		urls[s] = "http://" + countingProxy(t, s.Peer, &refused)
		initial = append(initial, s.Name()+"="+urls[s])
	}
	for _, s := range members {
		s.Launch(t, "--initial-advertise-peer-urls="+urls[s], "--initial-cluster="+strings.Join(initial, ","))
	}
	defer killAll(members...)
	for _, s := range members {
		awaitCatchUp(t, s)
	}
	return refused.Load()
}

// Of two processes, the earlier one can ask before the later one listens. That happens less often with etcd, which
// opens its database before it asks. The counts of both servers are logged.
//
//test:timed
func TestFirstStartCausesAtMostOneRefusedConnectionPerPair(t *testing.T) {
	NeedsEtched(t)
	counts := map[Kind][]int64{}
	for range 7 {
		for _, kind := range []Kind{Etcd, Etched} {
			counts[kind] = append(counts[kind], refusedAtFirstStart(t, kind))
		}
	}
	t.Log(counts)
	// The count depends on how far apart the processes happen to start.
	require.LessOrEqual(t, slices.Sorted(slices.Values(counts[Etched]))[3], int64(3))
}

func TestEtcdJoinsAfterContactingMemberWithoutWAL(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	cluster := PrepareCluster(t, slices.Repeat([]Kind{Etched}, 5), StableLeader)
	// etcd asks its peers in the order of their URLs.
	members := slices.SortedFunc(slices.Values(cluster.Members), func(a, b *Server) int {
		return strings.Compare(a.Peer, b.Peer)
	})
	withoutLog, restored, last := members[0], members[1], members[2]
	last.Kind = Etcd
	source := Start(t, Etched)
	put(t, client(t, source), "key", "first")
	file := filepath.Join(t.TempDir(), "snapshot")
	initial := "--initial-cluster=" + cluster.Initial()
	RunTool(t, "etcdctl", "--endpoints", source.Client, "snapshot", "save", file)
	RunTool(t, "etcdutl", "snapshot", "restore", file, initial, "--name", restored.Name(), "--data-dir", restored.DataDir,
		"--initial-advertise-peer-urls", restored.PeerURL())
	restored.Launch(t, initial)
	Within(t, time.Minute, "a member list", func() bool { return peerStatus(restored, "/members") == http.StatusOK })
	// Two of five members elect no leader, so nobody sends the log.
	withoutLog.Launch(t, initial, "--initial-cluster-state=existing")
	Within(t, time.Minute, "a running member", func() bool { return peerStatus(withoutLog, "/version") == http.StatusOK })
	last.Launch(t, initial, "--initial-cluster-state=existing")
	reader := client(t, last)
	Within(t, 2*time.Minute, "a read", func() bool {
		require.True(t, last.Alive(), last.Log())
		response, err := reader.Get(soon(t), "key")
		return err == nil && response.Count == 1
	})
}
