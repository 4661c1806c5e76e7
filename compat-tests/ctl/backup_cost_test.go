package ctl

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etched.local/compat-tests/support/harness"
)

const writesPerSecond = 1000

// This test measures, on a machine that does nothing else:
//
//	BACKUP_COST=30 compat-tests/run --only TestABackupCostsNoMoreThanAWatcher -v ctl
//
// BACKUP_COST is the number of seconds for each line.
func TestABackupCostsNoMoreThanAWatcher(t *testing.T) {
	seconds, _ := strconv.Atoi(os.Getenv("BACKUP_COST"))
	if seconds == 0 {
		t.Skip("[needs $BACKUP_COST]")
	}
	for _, kind := range []harness.Kind{harness.Etcd, harness.Etched} {
		t.Run(string(kind), func(t *testing.T) {
			from := sourceOf(t, kind, "--quota-backend-bytes=8000000000")
			costs := map[string]time.Duration{}
			for _, beside := range []string{"nothing", "a watcher", "a backup"} {
				end := startBeside(t, from, beside)
				before := processorTime(t, from.Server.Pid())
				slow := writeAtRate(from, time.Duration(seconds)*time.Second)
				costs[beside] = processorTime(t, from.Server.Pid()) - before
				t.Logf("beside %s: %d ms of processor time each second, 99%% of the writes within %v",
					beside, costs[beside].Milliseconds()/int64(seconds), slow.Round(100*time.Microsecond))
				end()
			}
			require.Less(t, costs["a backup"], costs["a watcher"]*5/4)
		})
	}
}

// This test measures too. It needs 4 GB of disk space:
//
//	BACKUP_MILLION=1 compat-tests/run --only TestABackupOfAMillionKeys -v ctl
func TestABackupOfAMillionKeysNeedsLittleMemoryAndIsRestoredBesideASnapshot(t *testing.T) {
	if os.Getenv("BACKUP_MILLION") == "" {
		t.Skip("[needs $BACKUP_MILLION]")
	}
	from, b := sourceOf(t, harness.Etched, "--quota-backend-bytes=8000000000"), inFolder(t)
	putAMillionKeys(from)
	running := b.run(t, from.Server.URL())
	harness.Within(t, 5*time.Minute, "a base", func() bool { return strings.Contains(running.stderr.String(), "stored a base") })
	saveSnapshot := func() (file, revision string) {
		file = filepath.Join(t.TempDir(), "snapshot")
		harness.RunTool(t, "etcdctl", "--endpoints", from.Server.URL(), "snapshot", "save", file)
		return file, fmt.Sprint(b.reaches(t, from))
	}
	baseSnapshot, baseRevision := saveSnapshot()
	putAMillionKeys(from)
	snapshot, revision := saveSnapshot()
	memory := func(after string) {
		peak := int(harness.MemoryBytes(t, running.command.Process.Pid, "VmHWM") / 1e6)
		t.Logf("after %s, backup run has needed %d MB of memory", after, peak)
		assert.Less(t, peak, 100)
	}
	memory("a million keys and a million changes")
	_, err := from.KV.DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: []byte("many/"), RangeEnd: []byte("many0")})
	require.NoError(t, err)
	b.reaches(t, from)
	memory("the deletion of all keys in one request")
	stop(t, running)
	from.Server.Kill()
	// The changes have outgrown the first base. The restore must not use a later one.
	bases, err := filepath.Glob(filepath.Join(b.place, "*", "bases", "*"))
	require.NoError(t, err)
	for _, base := range bases[1:] {
		require.NoError(t, os.Remove(base))
	}
	t.Log("the base alone")
	measureRestore(t, "etcdutl", "snapshot", "restore", baseSnapshot)
	measureRestore(t, "etchedutl", "backup", "restore", "--revision", baseRevision, "--from", b.place)
	t.Log("the base and a million changes")
	measureRestore(t, "etcdutl", "snapshot", "restore", snapshot)
	measureRestore(t, "etchedutl", "backup", "restore", "--revision", revision, "--from", b.place)
	measureRestore(t, "etchedutl", "backup", "restore", "--to", "etcd", "--revision", revision, "--from", b.place)
}

func measureRestore(t *testing.T, program string, args ...string) {
	t.Helper()
	data := filepath.Join(t.TempDir(), "data")
	defer os.RemoveAll(data)
	syscall.Sync()
	command, began := exec.Command(harness.Binary(program), append(args, "--data-dir", data)...), time.Now()
	harness.MustRun(t, command)
	used := command.ProcessState
	t.Logf("%s %s: %.1f s, %.1f s of processor time, %d MB of memory", program, strings.Join(args[:len(args)-1], " "),
		time.Since(began).Seconds(), (used.UserTime() + used.SystemTime()).Seconds(), used.SysUsage().(*syscall.Rusage).Maxrss*1024/1e6)
}

// startBeside starts what the server has to serve beside the writes.
func startBeside(t *testing.T, from *Case, what string) (end func()) {
	t.Helper()
	switch what {
	case "a backup":
		running := inFolder(t).run(t, from.Server.URL())
		running.says("stored a base", 1)
		return func() { stop(t, running) }
	case "a watcher":
		ctx, cancel := context.WithCancel(t.Context())
		watch, err := pb.NewWatchClient(from.Conn).Watch(ctx)
		require.NoError(t, err)
		everything := &pb.WatchCreateRequest{Key: []byte{0}, RangeEnd: []byte{0}}
		require.NoError(t, watch.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: everything}}))
		go func() {
			for _, err := watch.Recv(); err == nil; {
				_, err = watch.Recv()
			}
		}()
		return cancel
	}
	return func() {}
}

// writeAtRate returns the time within which 99 of 100 writes were answered. A write that had to wait for its turn counts
// from the beginning of its turn.
func writeAtRate(from *Case, duration time.Duration) time.Duration {
	from.Helper()
	turns := make(chan time.Time, int(duration.Seconds())*writesPerSecond)
	var (
		mu    sync.Mutex
		times []time.Duration
		group sync.WaitGroup
	)
	for writer := range 50 {
		group.Go(func() {
			for turn := range turns {
				put := &pb.PutRequest{Key: fmt.Appendf(nil, "key%d/%d", writer, turn.UnixNano()%200), Value: make([]byte, 200)}
				if _, err := from.KV.Put(from.T.Context(), put); err != nil {
					from.Error(err)
				}
				mu.Lock()
				times = append(times, time.Since(turn))
				mu.Unlock()
			}
		})
	}
	begin := time.Now()
	for turn := range cap(turns) {
		at := begin.Add(time.Duration(turn) * time.Second / writesPerSecond)
		time.Sleep(time.Until(at))
		turns <- at
	}
	close(turns)
	group.Wait()
	slices.Sort(times)
	return times[len(times)*99/100]
}

// putAMillionKeys gives the same keys new values of 200 random hexadecimal digits, in transactions of 100 keys.
func putAMillionKeys(from *Case) {
	from.Helper()
	const writers, keysEach = 10, 100_000
	var group sync.WaitGroup
	for writer := range writers {
		group.Go(func() {
			var puts []*pb.RequestOp
			random := make([]byte, 100)
			for key := range keysEach {
				_, _ = rand.Read(random)
				put := &pb.PutRequest{Key: fmt.Appendf(nil, "many/%d/%d", writer, key), Value: hex.AppendEncode(nil, random)}
				puts = append(puts, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}})
				if len(puts) == 100 {
					if _, err := from.KV.Txn(from.T.Context(), &pb.TxnRequest{Success: puts}); err != nil {
						from.Error(err)
						return
					}
					puts = nil
				}
			}
		})
	}
	group.Wait()
}

// processorTime is what a process has used so far.
func processorTime(t *testing.T, process int) time.Duration {
	t.Helper()
	text, err := os.ReadFile(filepath.Join("/proc", strconv.Itoa(process), "stat"))
	require.NoError(t, err)
	// The name of the program, in parentheses, may contain spaces. User and system time are fields 14 and 15.
	_, rest, _ := strings.Cut(string(text), ") ")
	var ticks time.Duration
	for _, field := range strings.Fields(rest)[11:13] {
		value, err := strconv.Atoi(field)
		require.NoError(t, err)
		ticks += time.Duration(value)
	}
	return ticks * time.Second / 100
}
