package api

import (
	"crypto/rand"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	. "etched.local/compat-tests/support/harness"
)

// deleteAndCompact removes all that fillUp has put, with its history.
func deleteAndCompact(t *testing.T, kv pb.KVClient) {
	deleted, err := kv.DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: []byte("full/"), RangeEnd: []byte("full0")})
	require.NoError(t, err)
	_, err = kv.Compact(t.Context(), &pb.CompactionRequest{Revision: deleted.Header.Revision})
	require.NoError(t, err)
}

func acceptsWrites(t *testing.T, kv pb.KVClient) bool {
	_, err := kv.Put(t.Context(), &pb.PutRequest{Key: []byte("k")})
	return err == nil
}

//test:long
func TestFullStoreRecoversAndShrinksAfterDeleteAndCompact(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	onVolume := func(megabytes int) func(*testing.T) *Server {
		return func(t *testing.T) *Server {
			needsRoot(t)
			dir := t.TempDir()
			return StartBy(t, Etched, mount(dir, megabytes), "--data-dir="+dir+"/data")
		}
	}
	for name, start := range map[string]func(*testing.T) *Server{
		"quota":  func(t *testing.T) *Server { return Start(t, Etched, "--quota-backend-bytes=40000000") },
		"volume": onVolume(64),
		// A large copy would leave more free here than a full volume has.
		"large volume": onVolume(800),
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			conn := start(t).Dial(t)
			kv := pb.NewKVClient(conn)
			size := func() int64 {
				status, err := pb.NewMaintenanceClient(conn).Status(t.Context(), &pb.StatusRequest{})
				require.NoError(t, err)
				return status.DbSize
			}
			require.Less(t, fillUp(t.Context(), t, kv, 9000), 9000)
			require.Greater(t, size(), int64(20<<20))
			deleteAndCompact(t, kv)
			Within(t, time.Minute, "a write", func() bool { return acceptsWrites(t, kv) })
			Within(t, time.Minute, "a small file", func() bool { return size() < 4<<20 })
		})
	}
}

func TestNoSpaceAlarmClearsAfterRestartWithLargerQuota(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	server := Start(t, Etched, "--quota-backend-bytes=2000000")
	require.Less(t, fillUp(t.Context(), t, pb.NewKVClient(server.Dial(t)), 100), 100)
	server.Stop(t)
	server.RestartWith(t, "--quota-backend-bytes=20000000")
	kv := pb.NewKVClient(server.Dial(t))
	Within(t, time.Minute, "a write", func() bool { return acceptsWrites(t, kv) })
}

// The file shrinks later than an alarm would end.
func TestAlarmStaysWithoutAutoDisarm(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	server := Start(t, Etched, "--quota-backend-bytes=30000000", "--feature-gates=AutoDisarm=false")
	kv := pb.NewKVClient(server.Dial(t))
	require.Less(t, fillUp(t.Context(), t, kv, 400), 400)
	deleteAndCompact(t, kv)
	Within(t, time.Minute, "a copy", func() bool { return len(server.Lines("finished defragmenting directory")) > 0 })
	require.False(t, acceptsWrites(t, kv))
}

func TestStoreIsCheckedAtStartupAndLaterCorruptReadStopsServer(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	server := Start(t, Etched)
	kv, marker := pb.NewKVClient(server.Dial(t)), []byte("a value to find")
	// A miss in redb's cache evicts only from its own stripe, so any one page can stay cached for good. All values are
	// damaged, and they are more than the cache holds.
	value := make([]byte, 100_000)
	for number := range 400 {
		_, _ = rand.Read(value)
		copy(value, marker)
		_, err := kv.Put(t.Context(), &pb.PutRequest{Key: fmt.Append(nil, number), Value: value})
		require.NoError(t, err)
	}
	server.Stop(t)
	server.Restart(t)
	Within(t, time.Minute, "the end of the check", func() bool {
		body := server.Metrics(t)
		return strings.Contains(body, "\netched_store_check_progress_ratio 1\n") &&
			!strings.Contains(body, "\netched_store_check_completed_timestamp_seconds 0\n")
	})
	damageFile(t, server, marker)
	maintenance := pb.NewMaintenanceClient(server.Dial(t))
	Within(t, time.Minute, "the end", func() bool {
		_, _ = maintenance.HashKV(t.Context(), &pb.HashKVRequest{})
		return !server.Alive()
	})
	require.Contains(t, server.Log(), "is damaged")
}

func TestUncompactedStoreWarnsBeforeReachingQuota(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	server := Start(t, Etched, "--quota-backend-bytes=4000000")
	require.Equal(t, 15, fillUp(t.Context(), t, pb.NewKVClient(server.Dial(t)), 15))
	Eventually(t, "the warning", func() bool { return len(server.Lines("the database is not being compacted")) > 0 })
	line := server.Lines("the database is not being compacted")[0]
	require.Contains(t, line.Text("what-to-do"), "--auto-compaction-retention")
	require.True(t, strings.HasSuffix(line.Text("time-left"), "s"), line)
}

func TestOldestRevisionsAreCompactedNearQuota(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	server := Start(t, Etched, "--quota-backend-bytes=4000000", "--feature-gates=CompactNearQuota=true")
	kv, value := pb.NewKVClient(server.Dial(t)), make([]byte, 100_000)
	for range 35 {
		_, _ = rand.Read(value)
		_, err := kv.Put(t.Context(), &pb.PutRequest{Key: []byte("k"), Value: value})
		require.NoError(t, err)
	}
	read := func(revision int64) error {
		_, err := kv.Range(t.Context(), &pb.RangeRequest{Key: []byte("k"), Revision: revision})
		return err
	}
	Eventually(t, "a compaction", func() bool { return strings.Contains(fmt.Sprint(read(2)), "compacted") })
	require.NoError(t, read(25))
}
