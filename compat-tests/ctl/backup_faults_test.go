package ctl

import (
	"context"
	"fmt"
	"io"
	"io/fs"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etched.local/compat-tests/support/harness"
)

// line is the network between a backup and a member.
type line struct {
	sync.Mutex
	url         string
	connections []net.Conn
}

func lineTo(t *testing.T, member *harness.Server) *line {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	l := &line{url: "http://" + listener.Addr().String()}
	t.Cleanup(func() { listener.Close(); l.cut() })
	go func() {
		for near, err := listener.Accept(); err == nil; near, err = listener.Accept() {
			far, err := net.Dial("tcp", member.Client)
			if err != nil {
				near.Close()
				continue
			}
			l.Lock()
			l.connections = append(l.connections, near, far)
			l.Unlock()
			go func() { _, _ = io.Copy(near, far); near.Close() }()
			go func() { _, _ = io.Copy(far, near); far.Close() }()
		}
	}()
	return l
}

// cut breaks all present connections.
func (l *line) cut() {
	l.Lock()
	defer l.Unlock()
	for _, connection := range l.connections {
		connection.Close()
	}
	l.connections = nil
}

// putMegabytes writes values that cannot be compressed.
func putMegabytes(from *Case, count int) {
	from.Helper()
	random, value := rand.NewChaCha8([32]byte{}), make([]byte, 1<<20)
	for number := range count {
		_, _ = random.Read(value)
		from.Put(fmt.Sprint("large/", number), string(value))
	}
}

//test:long
func TestABackupMissesNoRevisionThoughLeadersDieAndConnectionsBreak(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	members := harness.StartCluster(t, []harness.Kind{harness.Etched, harness.Etcd, harness.Etched}).Members
	var lines []*line
	var urls []string
	for _, member := range members {
		lines = append(lines, lineTo(t, member))
		urls = append(urls, lines[len(lines)-1].url)
	}
	b := inFolder(t)
	running := b.run(t, strings.Join(urls, ","))
	running.says("stored a base", 1)
	sorted := leader(t, members)
	from := caseOn(t, sorted[1])
	ctx, cancel := context.WithCancel(t.Context())
	var writing sync.WaitGroup
	writing.Go(func() {
		for number := 0; ctx.Err() == nil; number++ {
			// A write that the dead leader has lost gets no answer.
			attempt, end := context.WithTimeout(ctx, time.Second)
			_, _ = from.KV.Put(attempt, &pb.PutRequest{Key: fmt.Append(nil, number%40), Value: fmt.Append(nil, number)})
			end()
		}
	})
	t.Cleanup(writing.Wait)
	for round := range 3 {
		advance(from, 20)
		if round == 1 {
			sorted[0].Kill()
		}
		for _, line := range lines {
			line.cut()
		}
		running.says("the cluster is responding again", round+1)
	}
	cancel()
	writing.Wait()
	b.matches(t, from, 1)
	if all := b.timelines(t); len(all) != 1 || len(all[0].Ranges) != 1 || all[0].Ranges[0].FirstRevision != 1 {
		t.Errorf("there is a gap: %+v", all)
	}
	stop(t, running)
}

// files are the paths below a folder. Files that are being written count too.
func files(folder string) map[string]bool {
	found := map[string]bool{}
	_ = filepath.WalkDir(folder, func(path string, entry fs.DirEntry, err error) error {
		if err == nil && !entry.IsDir() {
			found[path] = true
		}
		return nil
	})
	return found
}

func TestABackupThatIsKilledAtEachKindOfFileVerifiesAndContinues(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	from, b := sourceOf(t, harness.Etched), inFolder(t)
	var stored int64
	for _, step := range []string{"/states/", "/snapshots/", "/bases/", "/changes/", "/changes/"} {
		before := files(b.place)
		has := func(all, old map[string]bool) bool {
			for path := range all {
				if !old[path] && strings.Contains(path, step) {
					return true
				}
			}
			return false
		}
		if step != "/changes/" && has(before, nil) {
			continue // The last kill came one step later.
		}
		from.Put("step", step)
		running := b.run(t, from.Server.URL())
		for end := time.Now().Add(patience); !has(files(b.place), before); time.Sleep(time.Millisecond) {
			require.True(t, time.Now().Before(end), "no file %s: %s", step, running.stderr.String())
		}
		running.signal(syscall.SIGKILL)
		running.wait()
		if bases, _ := filepath.Glob(filepath.Join(b.place, "*", "bases", "*.zst")); len(bases) > 0 {
			require.Contains(t, b.must(t, "verify", "--endpoints", from.Server.URL()), "the same hash", step)
			last := b.timelines(t)[0].Ranges[0].LastRevision
			require.GreaterOrEqual(t, last, stored)
			stored = last
		}
	}
	running := b.run(t, from.Server.URL())
	b.reaches(t, from)
	require.Contains(t, b.must(t, "verify", "--endpoints", from.Server.URL()), "the same hash")
	stop(t, running)
}

// Not parallel, because of its small disk.
func TestABackupOnAFullDiskSaysSoOnceAndContinuesWithoutAGap(t *testing.T) {
	harness.NeedsEtched(t)
	from, disk := sourceOf(t, harness.Etched), t.TempDir()
	resize := smallDisk(t, disk, "512k")
	b := backups{place: filepath.Join(disk, "backup")}
	running := b.run(t, from.Server.URL())
	running.says("stored a base", 1)
	putMegabytes(from, 1)
	running.says("No space left on device", 1)
	require.Contains(t, b.must(t, "verify"), "revision 1 can be restored")
	resize("8m")
	running.says("the backup location is writable again", 1)
	b.matches(t, from, 1)
	stop(t, running)
	require.Equal(t, 1, strings.Count(running.stderr.String(), "No space"), running.stderr.String())
	entries, err := os.ReadDir(b.place)
	require.NoError(t, err)
	require.Len(t, entries, 1, "timelines")
}
