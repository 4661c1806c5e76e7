package proxies

// Answers and events that nobody reads stay within the memory limit, and are complete when they are read later.

import (
	"fmt"
	"hash/crc32"
	"math/rand"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/status"

	. "etched.local/compat-tests/support/harness"
)

// putRandomValues writes values that cannot be compressed. It returns the result of a call that reads them all.
func putRandomValues(t *testing.T, server *Server, count, bytes int) string {
	kv, random, sum := pb.NewKVClient(server.Dial(t)), rand.New(rand.NewSource(0)), uint32(0)
	for n := range count {
		value := make([]byte, bytes)
		random.Read(value)
		response, err := kv.Put(soon(t), &pb.PutRequest{Key: listKey(n), Value: value})
		require.NoError(t, err)
		sum = crc32.Update(sum, crc32.IEEETable, fmt.Appendf(value, "%s %d", listKey(n), response.Header.Revision))
	}
	return fmt.Sprintf("%d keys, sum %x", count, sum)
}

// beginWatch watches so many keys, and reads only the answer to its creation.
func beginWatch(t *testing.T, conn *grpc.ClientConn, keys int, revision int64, options ...grpc.CallOption) *lazyCall {
	create := &pb.WatchCreateRequest{Key: listKey(0), RangeEnd: listKey(keys), StartRevision: revision}
	call := beginCall(t, conn, "Watch/Watch", CreateRequest(create), options...)
	call.events = keys
	call.step()
	return call
}

// spilledBytes is the disk space of the server's file for slow clients.
func spilledBytes(server *Server) (bytes int64) {
	descriptors, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", server.Pid()))
	for _, descriptor := range descriptors {
		var file syscall.Stat_t
		if name, _ := os.Readlink(descriptor); strings.Contains(name, "/answer-") && syscall.Stat(descriptor, &file) == nil {
			bytes += file.Blocks * 512
		}
	}
	return bytes
}

func TestUnreadHistoricalWatchesExhaustNeitherMemoryNorDisk(t *testing.T) {
	server := limitedServer(t, "96MiB")
	want, conn := putRandomValues(t, server, 3, 1_000_000), dialSmallWindow(t, server.Client)
	var calls []*lazyCall
	for range 50 {
		calls = append(calls, beginWatch(t, conn, 3, 1))
		// Watches that catch up together would share their events. This one comes after the other's round.
		other := beginWatch(t, conn, 1, 1)
		require.Contains(t, other.finish(), "1 keys")
		other.cancel()
	}
	requireWithin(t, server, 96)
	require.Greater(t, spilledBytes(server), int64(20<<20))
	for n, call := range calls[11:] {
		if n%10 == 0 {
			require.Equal(t, want, call.finish())
		}
		call.cancel()
	}
	for _, call := range calls[:10] {
		call.cancel()
	}
	Eventually(t, "only the events of one watch need space", func() bool { return spilledBytes(server) < 4<<20 })
	require.Equal(t, want, calls[10].finish())
}

func TestUnreadGzipWatchesStayWithinMemoryLimit(t *testing.T) {
	server := limitedServer(t, "96MiB")
	conn := dialSmallWindow(t, server.Client)
	var calls []*lazyCall
	for range 120 {
		calls = append(calls, beginWatch(t, conn, 1, 0, grpc.UseCompressor(gzip.Name)))
	}
	want := putRandomValues(t, server, 1, 1_000_000)
	for _, n := range []int{119, 60, 0} {
		require.Equal(t, want, calls[n].finish())
	}
	requireWithin(t, server, 96)
	require.Zero(t, spilledBytes(server), "the watches share one event")
}

func TestResponsesAwaitingCompressionStayWithinMemoryLimit(t *testing.T) {
	server := limitedServer(t, "96MiB")
	want, conn := putRandomValues(t, server, 9, 100_000), dialSmallWindow(t, server.Client)
	results := make(chan string, 200)
	for range cap(results) {
		call := beginCall(t, conn, "KV/Range", firstKeys(9), grpc.UseCompressor(gzip.Name))
		go func() { results <- call.finish() }()
	}
	for range 10 {
		require.Equal(t, want, <-results)
	}
	requireWithin(t, server, 96)
}

func TestUnreadResponsesSpillToSmallVolume(t *testing.T) {
	NeedsEtched(t)
	Needs(t, "namespaces")
	t.Parallel()
	volume := t.TempDir()
	server := StartBy(t, Etched, Way{Env: []string{"GOMEMLIMIT=64MiB"}, Through: func(program string) []string {
		return []string{"unshare", "--map-root-user", "--mount", "sh", "-ec", `mount -t tmpfs -o size=600m none "$0"; exec "$@"`, volume, program}
	}}, "--data-dir="+filepath.Join(volume, "data"))
	want, conn := putRandomValues(t, server, 2, 900_000), dialSmallWindow(t, server.Client)
	var calls []*lazyCall
	for range 6 {
		call := beginCall(t, conn, "KV/Txn", &pb.TxnRequest{Success: rangeOps(firstKeys(2))})
		_, err := call.stream.Header()
		require.NoError(t, err)
		calls = append(calls, call)
	}
	require.Positive(t, spilledBytes(server))
	for _, call := range calls {
		require.Equal(t, want, call.finish())
	}
}

// The member gets the request before the keys: they were written while it was stopped, and the others are paused.
func TestLaggingMemberRejectsWriteWithOversizedResponse(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	cluster := PrepareCluster(t, []Kind{Etched, Etched, Etched})
	lagging, others := cluster.Members[0], cluster.Members[1:]
	lagging.SetMockCgroup(t, 2<<20)
	cluster.Begin(t)
	lagging.Stop(t)
	kv := pb.NewKVClient(others[0].Dial(t))
	Within(t, longTimeout, "the others take a write", func() bool {
		_, err := kv.Put(soon(t), &pb.PutRequest{Key: listKey(0), Value: make([]byte, 1_400_000)})
		return err == nil
	})
	signal := func(signal syscall.Signal) {
		for _, other := range others {
			require.NoError(t, syscall.Kill(other.Pid(), signal))
		}
	}
	signal(syscall.SIGSTOP)
	defer signal(syscall.SIGCONT)
	lagging.Begin(t)
	conn, write := dialSmallWindow(t, lagging.Client), &pb.TxnRequest{Success: append(putOps(1), rangeOps(firstKeys(1))...)}
	call := beginCall(t, conn, "KV/Txn", write, grpc.WaitForReady(true))
	require.Contains(t, beginCall(t, conn, "KV/Range", firstKeys(1)).finish(), "0 keys")
	signal(syscall.SIGCONT)
	// On a busy machine, the election may take longer than a request.
	require.Regexp(t, "does not fit|timed out", call.finish())
	Within(t, longTimeout, "the write is refused", func() bool {
		_, err := pb.NewKVClient(conn).Txn(soon(t), write)
		require.Error(t, err)
		return status.Code(err) == codes.ResourceExhausted
	})
}
