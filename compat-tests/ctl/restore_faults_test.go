package ctl

// Restores and offline tools under difficult conditions: beside running servers, as root, and with the wrong files.

import (
	"crypto/sha256"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"etched.local/compat-tests/support/harness"
	"etched.local/compat-tests/support/process"
)

// requireUntouched returns a check that nothing at or below `root` has changed since this call. The time of a
// directory also reveals a file that has come and gone.
func requireUntouched(t *testing.T, root string) func() {
	read := func() map[string]string {
		files := map[string]string{}
		require.NoError(t, filepath.Walk(root, func(path string, info fs.FileInfo, err error) error {
			if err != nil {
				return err
			}
			var content []byte
			if info.Mode().IsRegular() && filepath.Ext(path) != ".wal" {
				content, err = os.ReadFile(path)
			}
			files[path] = fmt.Sprintf("%v %d %x", info.ModTime(), info.Size(), sha256.Sum256(content))
			return err
		}))
		return files
	}
	before := read()
	return func() { require.Equal(t, before, read()) }
}

// stagedRestore backs up an etched cluster, and restores it into new directories.
func stagedRestore(t *testing.T, size string, extra ...string) (*restoreRun, []string) {
	t.Helper()
	t.Parallel()
	harness.NeedsEtched(t)
	cell := restoreCell{"source": "etched", "input": "snapshot", "from": size, "to": size}
	for _, dimension := range extra {
		cell[dimension] = "yes"
	}
	r := backUpCell(t, cell)
	staged, err := r.stage("etchedutl")
	require.NoError(t, err)
	return r, staged
}

func (m *restoreMachine) mustExit(t *testing.T, code int, text string) {
	t.Helper()
	require.True(t, m.process.Wait(2*time.Minute), m.process.Log().Tail(6))
	require.Equal(t, code, m.process.State().ExitCode(), m.process.Log().Tail(6))
	require.Contains(t, m.process.Log().String(), text)
}

func TestRunningServerLeavesRestoredDataUnchanged(t *testing.T) {
	t.Parallel()
	for name, patterns := range map[string][]string{
		"the data directory": {"data"},
		"member":             {"data/member"},
		"its directories":    {"data/member/*"},
		"only the files":     {"data/member/snap/*", "data/member/wal/*"},
	} {
		t.Run(name, func(t *testing.T) {
			r, staged := stagedRestore(t, "1")
			r.startOld()
			m := r.old[0]
			applyChange(t, m, rootSession.DeleteRange, &pb.DeleteRangeRequest{Key: []byte("a")})
			// The server's own replacement of its database is no obstacle.
			applyChange(t, m, rootSession.Defragment, &pb.DefragmentRequest{})
			for _, pattern := range patterns {
				old, _ := filepath.Glob(filepath.Join(m.root, pattern))
				for _, path := range old {
					require.NoError(t, os.RemoveAll(path))
				}
				restored, _ := fs.Glob(os.DirFS(staged[0]), pattern)
				for _, path := range restored {
					require.NoError(t, os.Rename(filepath.Join(staged[0], path), filepath.Join(m.root, path)))
				}
			}
			check := requireUntouched(t, m.root)
			// A second member makes the server write the file `peers`. It refuses one once it has noticed the replacement.
			if err := m.withSession(func(s rootSession) error {
				_, err := s.MemberAdd(s.ctx, &pb.MemberAddRequest{PeerURLs: []string{r.learnerURL}, IsLearner: true})
				return err
			}); err != nil {
				require.Equal(t, codes.Unavailable, status.Code(err), err)
			}
			require.Error(t, m.withSession(func(s rootSession) error {
				_, err := s.Defragment(s.ctx, &pb.DefragmentRequest{})
				return err
			}))
			require.True(t, m.process.Stop(time.Minute))
			check()
			r.startOld()
			require.Equal(t, r.saved, m.mustServe(t))
		})
	}
}

//test:long
func TestServerExitsWhenItsDataIsReplaced(t *testing.T) {
	t.Parallel()
	for name, megabytes := range map[string]int{"when idle": 0, "at the end of a segment": 70} {
		t.Run(name, func(t *testing.T) {
			r, staged := stagedRestore(t, "1", "wal-dir")
			r.startOld()
			m := r.old[0]
			m.moveIn(t, staged[0])
			defer requireUntouched(t, m.root)()
			for range megabytes {
				_ = m.withSession(func(s rootSession) error {
					_, err := s.Put(s.ctx, &pb.PutRequest{Key: []byte("large"), Value: make([]byte, 1<<20)})
					return err
				})
			}
			m.mustExit(t, 1, "was replaced while this process ran")
		})
	}
}

func TestMemberAwaitingRepairLeavesRestoredDataUnchanged(t *testing.T) {
	r, staged := stagedRestore(t, "3")
	m := r.old[0]
	require.NoError(t, os.Truncate(m.root+"/data/member/snap/db", 1000))
	m.start(t, r.old)
	harness.Within(t, time.Minute, "standby", func() bool { return strings.Contains(m.process.Log().String(), "waiting for the other members") })
	m.moveIn(t, staged[0])
	defer requireUntouched(t, m.root)()
	for _, donor := range r.old[1:] {
		donor.start(t, r.old)
	}
	m.mustExit(t, 1, m.root+"/data/member was ")
}

func TestInProcessRestartRefusesReplacedData(t *testing.T) {
	r, staged := stagedRestore(t, "3")
	r.startOld()
	m := r.old[0]
	killMachines(r.old[1:])
	m.moveIn(t, staged[0])
	check := requireUntouched(t, m.root)
	// The old member restarts when it finds that its peers have another history.
	for i, peer := range r.old[1:] {
		peer.moveIn(t, staged[i+1])
		peer.start(t, r.old)
	}
	m.mustExit(t, 1, "was replaced while this process ran")
	check()
	m.start(t, r.old)
	require.Equal(t, r.saved, m.mustServe(t))
}

func TestInPlaceConversionLeavesRestoredDataUnchanged(t *testing.T) {
	t.Parallel()
	for _, replaced := range []string{"data", "data/member", "data/member/snap/db"} {
		for _, hasLink := range []bool{false, true} {
			t.Run(fmt.Sprint(replaced, " link ", hasLink), func(t *testing.T) {
				t.Parallel()
				root := filepath.Dir(stoppedEtched(t))
				if hasLink {
					scriptIn(t, root, "mv data/member/wal data/log; ln -s ../log data/member/wal")
				}
				staged := copied(t, root)
				// The command reads this marker after it has opened the database, and waits for the writer of a pipe.
				marker := root + "/data/member/damage"
				require.NoError(t, syscall.Mkfifo(marker, 0o600))
				log := &process.Log{}
				tool, err := process.Start(exec.Command(harness.Binary("etchedutl"),
					"migrate", "--to", "etcd", "--in-place", "--data-dir", root+"/data"), log)
				require.NoError(t, err)
				t.Cleanup(tool.Kill)
				var pipe *os.File
				harness.Within(t, time.Minute, "a reader", func() bool {
					pipe, err = os.OpenFile(marker, os.O_WRONLY|syscall.O_NONBLOCK, 0)
					return err == nil
				})
				defer pipe.Close()
				require.NoError(t, os.Remove(marker))
				require.NoError(t, os.Rename(filepath.Join(root, replaced), filepath.Join(root, "before")))
				require.NoError(t, os.Rename(filepath.Join(staged, replaced), filepath.Join(root, replaced)))
				defer requireUntouched(t, root+"/data")()
				_, err = pipe.WriteString(`{"kind":"store",`)
				require.NoError(t, err)
				require.True(t, tool.Wait(time.Minute))
				require.Contains(t, log.String(), "was replaced while this process ran")
				require.NotZero(t, tool.State().ExitCode())
			})
		}
	}
}

func TestRestoredMemberRemovedFromOldClusterKeepsItsData(t *testing.T) {
	r, staged := stagedRestore(t, "3", "removed")
	r.startOld()
	m := r.old[0]
	m.process.Kill()
	m.moveIn(t, staged[0])
	// With SelfRepair, the member may notice the other history before it hears of the removal.
	for _, gates := range []string{"SelfRepair=false", "SelfRepair=true"} {
		m.start(t, r.old, "--feature-gates="+gates)
		harness.Within(t, time.Minute, "an exit, or standby", func() bool {
			return !m.process.Alive() || strings.Contains(m.process.Log().String(), "waiting for the other members")
		})
		if !m.process.Alive() {
			m.mustExit(t, 1, "restore the same snapshot on them")
		}
		require.NotContains(t, m.process.Log().String(), "must be removed")
		m.process.Kill()
	}
	killMachines(r.old)
	for i, peer := range r.old[1:] {
		peer.moveIn(t, staged[i+1])
	}
	r.startOld()
	require.Equal(t, r.saved.Data, m.mustServe(t).Data)
}

// Such a snapshot has the revision at which the old cluster began.
func TestMemberRestoredFromEmptySnapshotKeepsDataDespiteOldCluster(t *testing.T) {
	r, staged := stagedRestore(t, "3", "empty")
	require.EqualValues(t, 1, r.saved.Data.Revision)
	r.startOld()
	m := r.old[0]
	m.process.Kill()
	r.remove(r.old[1], m.peer)
	// Until they restart, the peers remember what the member had applied. It would then wait as an older copy.
	killMachines(r.old[1:])
	for _, peer := range r.old[1:] {
		peer.start(t, r.old)
	}
	for _, peer := range r.old[1:] {
		peer.mustServe(t)
	}
	m.moveIn(t, staged[0])
	for range 2 {
		m.start(t, r.old)
		m.mustExit(t, 1, "restore the same snapshot on them")
		require.NotContains(t, m.process.Log().String(), "must be removed")
	}
}

func TestMemberRemovedFromRestoredClusterExitsCleanly(t *testing.T) {
	t.Parallel()
	for name, row := range map[string]struct {
		started        int
		content, flags []string
	}{
		"before its first start":       {started: 2},
		"after it has served":          {started: 3},
		"with an empty snapshot":       {started: 2, content: []string{"empty"}},
		"beside peers without history": {started: 2, flags: []string{"--feature-gates=SelfRepair=false"}},
	} {
		t.Run(name, func(t *testing.T) {
			r, staged := stagedRestore(t, "3", row.content...)
			for i, m := range r.old {
				m.moveIn(t, staged[i])
				if i < row.started {
					m.start(t, r.old, row.flags...)
				}
			}
			r.old[row.started-1].mustServe(t)
			m := r.old[2]
			m.process.Kill()
			r.remove(r.old[0], m.peer)
			m.start(t, r.old)
			m.mustExit(t, 0, "permanently removed")
		})
	}
}

func TestEtcdctl34WALWithMismatchedDatabaseIsRejected(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	const database = "/data/member/snap/db"
	r := backUpCell(t, restoreCell{"source": "etcd", "input": "snapshot", "from": "1", "to": "1"})
	other, err := r.stage("etcdutl")
	require.NoError(t, err)
	m := r.targets[0]
	m.program = "etched"
	m.token = "another"
	// One database is ahead of the WAL. The other is at its index, but was restored for another cluster.
	for _, dir := range []string{r.copies[0], other[0]} {
		staged, err := r.stage("etcdctl-3.4")
		require.NoError(t, err)
		m.moveIn(t, staged[0])
		require.NoError(t, os.Rename(dir+database, m.root+database))
		check := requireUntouched(t, m.root)
		m.start(t, r.targets)
		m.mustExit(t, 1, m.root)
		check()
	}
}

func TestWipedSingleServerReportsMissingDataAndCreatesNone(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	for _, gates := range []string{"AutoJoin=false", "AutoJoin=true"} {
		m := newRestoreMachine(t, "etched", "alone", false)
		m.start(t, []*restoreMachine{m}, "--initial-cluster-state=existing", "--feature-gates="+gates)
		m.mustExit(t, 1, "there is no data in "+m.root+"/data")
		require.NoDirExists(t, m.root+"/data/member")
	}
}

func TestOfflineToolsPreserveOwnerAndMode(t *testing.T) {
	harness.Needs(t, "root")
	r, _ := stagedRestore(t, "1")
	data := r.old[0].root + "/data"
	modes := map[string]uint32{"member": 0o755, "member/snap": 0o2770, "member/snap/db": 0o644, "member/wal": 0o750, "member/wal/*.wal": 0o660}
	forEachFile := func(visit func(path string, mode uint32)) {
		for pattern, mode := range modes {
			paths, _ := filepath.Glob(filepath.Join(data, pattern))
			require.Len(t, paths, 1)
			visit(paths[0], mode)
		}
	}
	forEachFile(func(path string, mode uint32) {
		require.NoError(t, os.Chown(path, 999, 998))
		require.NoError(t, syscall.Chmod(path, mode))
	})
	for _, command := range []string{"defrag", "migrate --to etcd --in-place", "defrag"} {
		etchedutlOutput(t, append(strings.Fields(command), "--data-dir", data)...)
		forEachFile(func(path string, mode uint32) {
			var stat syscall.Stat_t
			require.NoError(t, syscall.Stat(path, &stat))
			require.Equal(t, []uint32{999, 998, mode}, []uint32{stat.Uid, stat.Gid, stat.Mode & 0o7777}, "%s: %s", command, path)
		})
	}
}
