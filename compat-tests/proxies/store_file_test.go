package proxies

// A failed writeback of the store's file, Gets that wait for it, and lists that keep an old state of it.

import (
	"bytes"
	"context"
	_ "embed"
	"fmt"
	"io"
	"math/rand"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	. "etched.local/compat-tests/support/harness"
)

//go:embed testdata/failed_writeback.c
var failedWritebackSource string

func TestWritebackErrorFailsCheckpointButBlockedSyscallDoesNot(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	library := Preload(t, failedWritebackSource)
	for _, row := range []struct {
		failure syscall.Errno
		// A sandbox refuses every call. A failed write is reported only once.
		sandbox bool
	}{{syscall.EIO, false}, {syscall.EINVAL, false}, {syscall.EOPNOTSUPP, false}, {syscall.EPERM, true}} {
		server := StartIn(t, Etched, []string{library, fmt.Sprintf("ERROR=%d", row.failure), fmt.Sprint("SANDBOX=", row.sandbox)})
		var volume unix.Statfs_t
		require.NoError(t, unix.Statfs(server.DataDir, &volume))
		if volume.Type != unix.EXT4_SUPER_MAGIC && volume.Type != unix.XFS_SUPER_MAGIC {
			t.Skip("[needs ext4 or XFS]")
		}
		value := make([]byte, 1400_000)
		rand.New(rand.NewSource(0)).Read(value)
		_, err := pb.NewKVClient(server.Dial(t)).Put(soon(t), &pb.PutRequest{Key: listKey(0), Value: value})
		// The checkpoint of this Put may end the server before the response is sent. The log has the Put even then.
		if row.sandbox || status.Code(err) != codes.Unavailable {
			require.NoError(t, err)
		}
		Within(t, longTimeout, "the call", func() bool { return strings.Contains(server.Log(), "the writeback fails") })
		if row.sandbox {
			server.Stop(t)
			require.NotContains(t, server.Log(), "not permitted")
			require.Equal(t, 1, strings.Count(server.Log(), "the writeback fails"), "only the probe makes the call")
		} else {
			Within(t, longTimeout, "the error", func() bool { return strings.Contains(server.Log(), row.failure.Error()) })
			require.NotZero(t, server.Ended(t))
		}
		server.SetEnv("LD_PRELOAD=")
		server.Restart(t)
		response, err := pb.NewKVClient(server.Dial(t)).Range(soon(t), &pb.RangeRequest{Key: listKey(0), Serializable: true})
		require.NoError(t, err)
		require.Len(t, response.Kvs, 1)
		require.EqualValues(t, 2, response.Kvs[0].ModRevision)
		require.True(t, bytes.Equal(value, response.Kvs[0].Value), "the value has changed")
	}
}

func TestUncachedReadsRunOnBlockingThreads(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	reads, server := filepath.Join(t.TempDir(), "reads"), StartIn(t, Etched, []string{"GOMEMLIMIT=64MiB"})
	putRandomValues(t, server, 70, valueBytes)
	server.Stop(t)
	server.SetEnv(Preload(t, slowReadsSource), "READS="+reads)
	server.Restart(t)
	kv := pb.NewKVClient(server.Dial(t))
	for n := range 40 {
		response, err := kv.Range(soon(t), &pb.RangeRequest{Key: listKey(n)})
		require.NoError(t, err)
		require.Len(t, response.Kvs[0].Value, valueBytes)
	}
	names, err := os.ReadFile(reads)
	require.NoError(t, err)
	require.Greater(t, strings.Count(string(names), "\nblocking"), strings.Count(string(names), "\nnetwork"))
}

func pausedList(t *testing.T, server *Server) *lazyCall {
	list := beginCall(t, dialSmallWindow(t, server.Client), "KV/Range", firstKeys(listKeys))
	_, err := list.stream.Header()
	require.NoError(t, err)
	return list
}

func compactPhysically(ctx context.Context, t *testing.T, kv pb.KVClient) error {
	put, err := kv.Put(soon(t), &pb.PutRequest{Key: []byte("other")})
	require.NoError(t, err)
	_, err = kv.Compact(ctx, &pb.CompactionRequest{Revision: put.Header.Revision, Physical: true})
	return err
}

// The thread that closes a deleted file last has to free it.
func TestPausedListNeverHoldsLastHandleOfReplacedFile(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	server := StartIn(t, Etched, []string{"GOMEMLIMIT=128MiB"})
	want, conn := putRandomValues(t, server, listKeys, valueBytes), server.Dial(t)
	handles := func() (count int) {
		links, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", server.Pid()))
		for _, link := range links {
			if path, _ := os.Readlink(link); strings.HasSuffix(path, "/db.replaced (deleted)") {
				count++
			}
		}
		return count
	}
	var lists []*lazyCall
	for round := range 3 {
		// The last round only lets the second one finish.
		if round < 2 {
			lists = append(lists, pausedList(t, server))
			require.NoError(t, compactPhysically(soon(t), t, pb.NewKVClient(conn)))
		}
		_, err := pb.NewMaintenanceClient(conn).Defragment(soon(t), &pb.DefragmentRequest{})
		require.NoError(t, err)
		_, err = pb.NewKVClient(conn).Put(soon(t), &pb.PutRequest{Key: []byte("other")})
		require.NoError(t, err)
	}
	require.GreaterOrEqual(t, handles(), 2*len(lists))
	for _, list := range lists {
		require.Equal(t, want, list.finish())
	}
	Within(t, longTimeout, "the files are freed", func() bool { return handles() == 0 })
}

// startWithManyKeys returns a server with a small memory limit and 70,000 keys.
func startWithManyKeys(t *testing.T) (*Server, pb.KVClient) {
	NeedsEtched(t)
	t.Parallel()
	server := StartIn(t, Etched, []string{"GOMEMLIMIT=64MiB"}, "--max-txn-ops=1000")
	kv := pb.NewKVClient(server.Dial(t))
	for batch := range 70 {
		txn := &pb.TxnRequest{}
		for n := range 1000 {
			put := &pb.PutRequest{Key: fmt.Append(nil, "~", batch, n)}
			txn.Success = append(txn.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}})
		}
		_, err := kv.Txn(soon(t), txn)
		require.NoError(t, err)
	}
	return server, kv
}

func TestSnapshotOfManyRecordsReadsStoreOnce(t *testing.T) {
	server, _ := startWithManyKeys(t)
	putRandomValues(t, server, listKeys, valueBytes)
	readBytes := func() (bytes int) {
		text, err := os.ReadFile(fmt.Sprintf("/proc/%d/io", server.Pid()))
		require.NoError(t, err)
		_, err = fmt.Sscanf(string(text), "rchar: %d", &bytes)
		require.NoError(t, err)
		return bytes
	}
	before, size := readBytes(), 0
	stream, err := pb.NewMaintenanceClient(server.Dial(t)).Snapshot(soon(t), &pb.SnapshotRequest{})
	for err == nil {
		var part *pb.SnapshotResponse
		part, err = stream.Recv()
		size += len(part.GetBlob())
	}
	require.ErrorIs(t, err, io.EOF)
	require.Less(t, readBytes()-before, size*3/2)
}

func TestPhysicalCompactionWaitsForListIfIndexCopyDoesNotFit(t *testing.T) {
	server, kv := startWithManyKeys(t)
	want, list := putRandomValues(t, server, listKeys, valueBytes), pausedList(t, server)
	shortCtx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
	defer cancel()
	require.Error(t, compactPhysically(shortCtx, t, kv))
	require.Equal(t, want, list.finish())
	require.NoError(t, compactPhysically(soon(t), t, kv))
}
