package proxies

// A cold page cache, the operations that a disk has to do, and the blocks that ext4 reserves.

import (
	"crypto/rand"
	_ "embed"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sys/unix"

	. "etched.local/compat-tests/support/harness"
)

//go:embed testdata/slow_reads.c
var slowReadsSource string

func TestColdCacheReadsArePrefetched(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	// With this limit, the server's own cache has a fifth of the store.
	reads, server := filepath.Join(t.TempDir(), "reads"), StartIn(t, Etched, []string{"GOMEMLIMIT=64MiB"})
	putRandomValues(t, server, 99, valueBytes)
	server.Stop(t)
	server.SetEnv(Preload(t, slowReadsSource), "READS="+reads)
	server.Restart(t)
	Within(t, longTimeout, "the file is read in order", func() bool { return strings.Contains(server.Log(), "into the page cache") })
	require.Regexp(t, `into the page cache","bytes":\d{8},`, server.Log())
	readsByThread := func(work func()) map[string]int {
		require.NoError(t, os.Truncate(reads, 0))
		work()
		names, err := os.ReadFile(reads)
		require.NoError(t, err)
		counts, isCached := map[string]int{}, map[string]bool{}
		for read := range strings.FieldsSeq(string(names)) {
			// A real disk would see only the first read of a page.
			if name, offset, _ := strings.Cut(read, ","); !isCached[offset] {
				counts[name]++
				isCached[offset] = true
			}
		}
		t.Log(counts)
		return counts
	}
	conn := server.Dial(t)
	kv := pb.NewKVClient(conn)
	list := readsByThread(func() {
		require.Contains(t, beginCall(t, conn, "KV/Txn", &pb.TxnRequest{Success: rangeOps(firstKeys(60))}).finish(), "60 keys")
	})
	require.Positive(t, list["prefetch"])

	create := &pb.WatchCreateRequest{Key: listKey(0), RangeEnd: listKey(99), PrevKv: true}
	watch := beginCall(t, conn, "Watch/Watch", &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}})
	watch.step()
	requireEvents := func(count int) {
		var response pb.WatchResponse
		require.NoError(t, watch.stream.RecvMsg(&response))
		require.Len(t, response.Events, count)
		for _, event := range response.Events {
			require.Len(t, event.PrevKv.Value, valueBytes)
		}
	}
	updates := readsByThread(func() {
		for n := range 30 {
			_, err := kv.Put(soon(t), &pb.PutRequest{Key: listKey(n)})
			require.NoError(t, err)
			requireEvents(1)
		}
	})
	// The server's own cache may lose a few pages that the prefetch has found there.
	require.Less(t, updates["raft"], 15)
	deletion := readsByThread(func() {
		_, err := kv.DeleteRange(soon(t), &pb.DeleteRangeRequest{Key: listKey(60), RangeEnd: listKey(99)})
		require.NoError(t, err)
		requireEvents(39)
	})
	require.Positive(t, deletion["prefetch"])
}

// startOnExt4 returns a server on a volume of 2 GiB, of which half is reserved for root, and the path of that volume.
func startOnExt4(t *testing.T, usedMebibytes int) (*Server, string) {
	NeedsEtched(t)
	Needs(t, "root", "mkfs.ext4")
	if unix.Access("/dev/loop-control", unix.W_OK) != nil {
		t.Skip("[needs loop devices]")
	}
	t.Parallel()
	volume := t.TempDir()
	script := fmt.Sprintf(`truncate -s 2G "$0/image"; mkfs.ext4 -q -m 50 -N 256 -J size=8 "$0/image"; mount -o loop "$0/image" "$0"
		fallocate -l %dM "$0/used"; exec "$@"`, usedMebibytes)
	server := StartBy(t, Etched, Way{Through: func(program string) []string {
		return []string{"unshare", "--mount", "sh", "-ec", script, volume, program}
	}}, "--data-dir="+filepath.Join(volume, "data"), "--election-timeout=30000")
	return server, fmt.Sprintf("/proc/%d/root%s", server.Pid(), volume)
}

func TestRootCanWriteUntilReservedBlocksRunOut(t *testing.T) {
	server, volume := startOnExt4(t, 1200)
	var space unix.Statfs_t
	require.NoError(t, unix.Statfs(volume, &space))
	require.Zero(t, space.Bavail)
	want, conn := putRandomValues(t, server, listKeys, valueBytes), server.Dial(t)
	_, err := pb.NewMaintenanceClient(conn).Defragment(soon(t), &pb.DefragmentRequest{})
	require.NoError(t, err)

	rest, err := os.Create(filepath.Join(volume, "rest"))
	require.NoError(t, err)
	defer rest.Close()
	Within(t, longTimeout, "a write is refused", func() bool {
		require.ErrorIs(t, unix.Fallocate(int(rest.Fd()), 0, 0, 2<<30), unix.ENOSPC)
		_, err = pb.NewKVClient(conn).Txn(soon(t), &pb.TxnRequest{Success: putOps(1000)})
		return err != nil
	})
	require.ErrorContains(t, err, "database space exceeded")
	require.Equal(t, want, beginCall(t, conn, "KV/Range", firstKeys(listKeys)).finish())
}

// A cloud disk allows 3,000 operations a second, however small they are.
func TestStoreWritesAreCoalesced(t *testing.T) {
	server, volume := startOnExt4(t, 1)
	// The device stays while this is open.
	root, err := os.Open(volume)
	require.NoError(t, err)
	defer root.Close()
	var status unix.Stat_t
	require.NoError(t, unix.Fstat(int(root.Fd()), &status))
	writes := func() int {
		text, err := os.ReadFile(fmt.Sprintf("/sys/dev/block/%d:%d/stat", unix.Major(status.Dev), unix.Minor(status.Dev)))
		require.NoError(t, err)
		count, err := strconv.Atoi(strings.Fields(string(text))[4])
		require.NoError(t, err)
		return count
	}
	const batches, pages = 30, 120
	before, kv := writes(), pb.NewKVClient(server.Dial(t))
	for range batches {
		txn := &pb.TxnRequest{}
		for n := range pages {
			put := &pb.PutRequest{Key: listKey(n), Value: make([]byte, 3800)}
			_, _ = rand.Read(put.Value)
			txn.Success = append(txn.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}})
		}
		_, err := kv.Txn(soon(t), txn)
		require.NoError(t, err)
	}
	server.Stop(t)
	t.Log("writes:", writes()-before)
	require.Less(t, writes()-before, batches*pages/3)
}
