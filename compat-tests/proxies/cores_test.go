package proxies

// Memory and wake-ups follow the load, and not the number of cores.

import (
	"fmt"
	"math/rand"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	. "etched.local/compat-tests/support/harness"
)

// threadStatus returns a number from the status of each thread whose name has this prefix.
func threadStatus(t *testing.T, server *Server, prefix, field string) (values []int) {
	paths, err := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/status", server.Pid()))
	require.NoError(t, err)
	for _, path := range paths {
		// The thread may have ended.
		text, _ := os.ReadFile(path)
		if _, rest, found := strings.Cut(string(text), "\n"+field+":"); found && strings.HasPrefix(string(text), "Name:\t"+prefix) {
			var value int
			_, err := fmt.Sscan(rest, &value)
			require.NoError(t, err)
			values = append(values, value)
		}
	}
	return values
}

func openConnections(t *testing.T, server *Server, count int) (conns []*grpc.ClientConn) {
	for range count {
		conn := dialSmallWindow(t, server.Client)
		require.Contains(t, beginCall(t, conn, "KV/Range", firstKeys(0)).finish(), "0 keys")
		conns = append(conns, conn)
	}
	return conns
}

func TestSequentialListMemoryDoesNotGrowWithCoreCount(t *testing.T) {
	t.Parallel()
	peak := map[int]int{}
	for _, cores := range []int{2, 64} {
		server := StartOnCores(t, cores)
		want := putRandomValues(t, server, 80, valueBytes)
		for range 10 {
			conn := server.Dial(t)
			require.Equal(t, want, beginCall(t, conn, "KV/Range", firstKeys(80)).finish())
			conn.Close()
			peak[cores] = max(peak[cores], threadStatus(t, server, "", "RssAnon")[0])
		}
	}
	t.Log("KiB by cores:", peak)
	require.LessOrEqual(t, peak[64], peak[2]*3/2)
}

func TestIdleConnectionsAndLeasesWakeNoExtraThreads(t *testing.T) {
	t.Parallel()
	server := StartOnCores(t, 64)
	conns := openConnections(t, server, 40)
	_, err := pb.NewLeaseClient(conns[0]).LeaseGrant(soon(t), &pb.LeaseGrantRequest{TTL: 3600})
	require.NoError(t, err)
	wakeUps := func(thread string) int { return threadStatus(t, server, thread+"\n", "voluntary_ctxt_switches")[0] }
	Within(t, longTimeout, "a further thread sleeps while the first one wakes ten times", func() bool {
		first, other := wakeUps("network-0"), wakeUps("network-3")
		Eventually(t, "the first thread wakes", func() bool { return wakeUps("network-0") >= first+10 })
		return wakeUps("network-3") == other
	})
}

func TestAwkwardClientsGetSameResultsOnManyCores(t *testing.T) {
	t.Parallel()
	results := map[int][]string{}
	for _, cores := range []int{2, 64} {
		server := StartOnCores(t, cores, "GOMEMLIMIT=256MiB")
		fillList(t, server)
		conns := openConnections(t, server, 40)
		results[cores] = runUnreadCalls(t, rand.New(rand.NewSource(1)), conns)
		require.Len(t, threadStatus(t, server, "network-", "Pid"), min(cores/2, 4))
		requireWithin(t, server, 256)
		for _, conn := range conns {
			conn.Close()
		}
		server.Stop(t)
	}
	require.Equal(t, results[2], results[64])
}
