package ctl

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etched.local/compat-tests/support/harness"
)

// A live etcd is copied over its client API: etched, started on the copy, has to tell what the source tells.

// copying is an `etchedutl migrate --from` that runs.
type copying struct {
	t       *testing.T
	command *exec.Cmd
	stdout  lockedBuffer
	stderr  lockedBuffer
	done    chan struct{}
}

func copyFrom(t *testing.T, endpoint, out string, more ...string) *copying {
	t.Helper()
	return startCopy(t, endpoint, append([]string{"--data-dir", out, "--initial-advertise-peer-urls", harness.AdvertisedPeer}, more...)...)
}

func startCopy(t *testing.T, endpoint string, flags ...string) *copying {
	t.Helper()
	args := append([]string{"migrate", "--from", endpoint}, flags...)
	c := &copying{t: t, command: exec.Command(harness.Binary("etchedutl"), args...), done: make(chan struct{})}
	c.command.Stdout, c.command.Stderr = &c.stdout, &c.stderr
	c.command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	require.NoError(t, c.command.Start())
	go func() {
		_ = c.command.Wait()
		close(c.done)
	}()
	t.Cleanup(func() { _ = c.command.Process.Kill(); <-c.done })
	return c
}

// says waits until it has said these words so many times.
func (c *copying) says(words string, times int) {
	c.t.Helper()
	harness.Within(c.t, patience, fmt.Sprintf("%q in %s", words, c.stderr.String()), func() bool {
		return strings.Count(c.stderr.String(), words) >= times
	})
}

func (c *copying) wait() {
	c.t.Helper()
	select {
	case <-c.done:
	case <-time.After(patience):
		c.t.Fatalf("it does not end: %s", c.stderr.String())
	}
}

// ends waits for its end, which has to be a good one.
func (c *copying) ends() string {
	c.t.Helper()
	c.wait()
	if !c.command.ProcessState.Success() || !strings.Contains(c.stdout.String(), "the copy is complete") {
		c.t.Fatalf("%v\n%s%s", c.command.ProcessState, c.stdout.String(), c.stderr.String())
	}
	return c.stderr.String()
}

func (c *copying) signal(signal os.Signal) {
	c.t.Helper()
	require.NoError(c.t, c.command.Process.Signal(signal))
}

// sameInCopy starts etched on a copy and compares what both say, but for what is of the new cluster.
func sameInCopy(t *testing.T, from *harness.Server, out string) {
	t.Helper()
	served := harness.Start(t, harness.Etched, "--data-dir", out, "--bcrypt-cost", "4")
	said := func(server *harness.Server) []string {
		lines, about, ctx := content(t, server)
		// Of a revision that was compacted, who did that remembers another hash.
		lines = slices.DeleteFunc(lines, func(line string) bool {
			own := []string{"member ", "revision ", "hash at "}
			// Release 3.5 does not say that root may do everything, only does as if.
			return slices.ContainsFunc(append(own, "role root "), func(start string) bool { return strings.HasPrefix(line, start) })
		})
		hash, err := about.HashKV(ctx, &pb.HashKVRequest{})
		require.NoError(t, err)
		lines = append(lines, fmt.Sprintf("at %d above %d: hash %d", hash.Header.Revision, hash.CompactRevision, hash.Hash))
		return append(lines, history(t, server)...)
	}
	compare(t, said(from), said(served))
	served.Stop(t)
}

// notCopied expects a try that fails, with a last line that has these words.
func notCopied(t *testing.T, endpoint, out, words string, more ...string) {
	t.Helper()
	c := copyFrom(t, endpoint, out, more...)
	c.wait()
	// What it says on the way stands before that line.
	said := strings.Split(strings.TrimSpace(c.stderr.String()), "\n")
	if last := said[len(said)-1]; c.command.ProcessState.Success() || !strings.HasPrefix(last, "Error: ") || !strings.Contains(last, words) {
		t.Errorf("%q is not in the last line: %s", words, c.stderr.String())
	}
}

// goesOn expects of the next try that it needs no other snapshot, and then everything in the copy.
func goesOn(t *testing.T, from *Case, out string) {
	t.Helper()
	said := copyFrom(t, from.Server.URL(), out).ends()
	if !strings.Contains(said, "continuing the copy after revision") || strings.Contains(said, "fetching a snapshot") {
		t.Errorf("it did not go on: %s", said)
	}
	sameInCopy(t, from.Server, out)
}

// writers write all there is to write until they are stopped. Stopping waits for their requests, because a server can
// still apply a cancelled one later.
func writers(from *Case) (stop func()) {
	ctx := from.T.Context()
	writing, cancel := context.WithCancel(ctx)
	var group sync.WaitGroup
	put := func(key string, lease int64) *pb.RequestOp {
		return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(key), Value: []byte(key), Lease: lease}}}
	}
	for writer := range 3 {
		group.Go(func() {
			for number := 0; writing.Err() == nil; number++ {
				key := func(of int) string { return fmt.Sprintf("writer%d/%d", writer, (number+of)%40) }
				lease, err := from.Lease.LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 600})
				if err != nil {
					return
				}
				_, _ = from.KV.Txn(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{put(key(0), lease.ID), put(key(1), 0), put(key(2), lease.ID)}})
				_, _ = from.KV.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: []byte(key(5)), RangeEnd: []byte(key(7))})
				if number%3 > 0 {
					_, _ = from.Lease.LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: lease.ID})
				}
			}
		})
	}
	return func() { cancel(); group.Wait() }
}

// toCopy is a source with something in every bucket, and where its copy is to be.
func toCopy(t *testing.T, flags ...string) (from *Case, out string) {
	t.Helper()
	from = source(t, flags...)
	fill(from)
	from.Must("alarm", "disarm")
	return from, filepath.Join(t.TempDir(), "out")
}

func TestALiveEtcdIsCopiedWithItsHistoryWhileItIsWrittenTo(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	from, out := toCopy(t)
	stop := writers(from)
	following := copyFrom(t, from.Server.URL(), out, "--follow")
	following.says("caught up with the source", 1)
	stop()
	following.signal(syscall.SIGINT)
	following.ends()
	sameInCopy(t, from.Server, out)
}

func TestALiveEtcdIsCopiedIntoASnapshotFile(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	from, out := toCopy(t)
	dir := t.TempDir()
	file := filepath.Join(dir, "copy.db")
	requireFiles := func(expected ...string) {
		found, err := filepath.Glob(filepath.Join(dir, "*"))
		require.NoError(t, err)
		require.Equal(t, expected, found)
	}
	follow := func() *copying {
		following := startCopy(t, from.Server.URL(), "--snapshot-file", file, "--follow")
		following.says("caught up with the source", 1)
		return following
	}
	terminated := follow()
	terminated.signal(syscall.SIGTERM)
	terminated.wait()
	requireFiles()

	stop := writers(from)
	following := follow()
	stop()
	from.Must("compact", fmt.Sprint(from.Put("compacted", "1").Header.Revision-1))
	from.Put("last", "1")
	following.signal(syscall.SIGINT)
	following.ends()
	requireFiles(file)
	info, err := os.Stat(file)
	require.NoError(t, err)
	require.Equal(t, os.FileMode(0o600), info.Mode().Perm())

	again := []string{"migrate", "--from", from.Server.URL(), "--snapshot-file", file}
	toolFailsWith(t, "exists", again...)
	toolFailsWith(t, "--data-dir applies only to a data directory", append(again, "--data-dir", out)...)
	toolFailsWith(t, "--snapshot-file needs --from", "migrate", "--to", "etcd", "--snapshot-file", file)

	// These are the two commands of `manage.sh restore FILE 0`.
	etchedutlOutput(t, "snapshot", "status", file)
	etchedutlOutput(t, "snapshot", "restore", file, "--data-dir", out,
		"--initial-cluster", "default="+harness.AdvertisedPeer, "--initial-advertise-peer-urls", harness.AdvertisedPeer)
	sameInCopy(t, from.Server, out)
}

// cut is a way to a server that breaks when it is told to, and by itself once after so many bytes of answers.
type cut struct {
	listener net.Listener
	mu       sync.Mutex
	open     []net.Conn
	closed   bool
	first    int64
}

func through(t *testing.T, server *harness.Server, first int64) *cut {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	c := &cut{listener: listener, first: first}
	t.Cleanup(func() { listener.Close(); c.set(true) })
	go func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			go c.pass(client, server.Client)
		}
	}()
	return c
}

func (c *cut) pass(client net.Conn, to string) {
	server, err := net.Dial("tcp", to)
	c.mu.Lock()
	if err != nil || c.closed {
		c.mu.Unlock()
		client.Close()
		return
	}
	limit := c.first
	c.first = 0
	c.open = append(c.open, client, server)
	c.mu.Unlock()
	go func() { _, _ = io.Copy(server, client); server.Close() }()
	if limit > 0 {
		_, _ = io.CopyN(client, server, limit)
	} else {
		_, _ = io.Copy(client, server)
	}
	client.Close()
	server.Close()
}

// set breaks all connections and takes no more, or takes them again.
func (c *cut) set(closed bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.closed = closed
	for _, conn := range c.open {
		conn.Close()
	}
	c.open = nil
}

func TestACopyGoesOnWhenItsConnectionBreaks(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	from, out := toCopy(t)
	// In the middle of the snapshot at first.
	way := through(t, from.Server, 50_000)
	following := copyFrom(t, way.listener.Addr().String(), out, "--follow")
	following.says("caught up with the source", 1)
	if said := following.stderr.String(); strings.Count(said, "fetching a snapshot") != 2 {
		t.Errorf("the snapshot was not broken off once: %s", said)
	}
	way.set(true)
	following.says("lost the connection to the source", 2)
	from.Put("meanwhile", "1")
	from.Delete("meanwhile")
	way.set(false)
	following.says("caught up with the source", 2)
	following.signal(syscall.SIGINT)
	if said := following.ends(); !strings.Contains(said, "continuing the copy after revision") || strings.Count(said, "fetching a snapshot") != 2 {
		t.Errorf("it did not go on: %s", said)
	}
	sameInCopy(t, from.Server, out)
}

func TestACopyThatWasKilledGoesOnOrBeginsAgainWhereItCannot(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	for name, test := range map[string]struct {
		meanwhile func(from *Case)
		words     string
		snapshots int
	}{
		"it goes on":            {func(*Case) {}, "continuing the copy after revision", 0},
		"a compaction":          {func(from *Case) { from.Must("compact", fmt.Sprint(from.Put("c", "1").Header.Revision)) }, "was compacted at revision", 1},
		"another user":          {func(from *Case) { from.Must("user", "add", "bob:word") }, "users or roles have changed", 1},
		"a lease that ends now": {func(from *Case) { from.Must("lease", "revoke", "4d2") }, "continuing the copy after revision", 0},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			from, out := toCopy(t)
			first := copyFrom(t, from.Server.URL(), out, "--follow")
			first.says("caught up with the source", 1)
			first.signal(syscall.SIGKILL)
			<-first.done
			served := exec.Command(harness.Binary("etched"), "--data-dir", out, "--listen-client-urls=http://127.0.0.1:0",
				"--advertise-client-urls=http://127.0.0.1:1", "--listen-peer-urls=http://127.0.0.1:0")
			if output, err := served.CombinedOutput(); err == nil || !strings.Contains(string(output), "has not ended") {
				t.Errorf("a start on half a copy: %v, %s", err, output)
			}
			from.Put("a", "1")
			from.Put("a", "2")
			test.meanwhile(from)
			said := copyFrom(t, from.Server.URL(), out).ends()
			if !strings.Contains(said, test.words) || strings.Count(said, "fetching a snapshot") != test.snapshots {
				t.Errorf("%q, %d snapshots: %s", test.words, test.snapshots, said)
			}
			sameInCopy(t, from.Server, out)
		})
	}
}

// Enabling it does not move the revision of users and roles.
func TestACopyIsGuardedByAuthenticationAsItsSourceIsInTheEnd(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	for change, words := range map[string]string{"enable": "authentication was enabled", "disable": "users or roles have changed"} {
		t.Run(change, func(t *testing.T) {
			t.Parallel()
			from, out := toCopy(t)
			if change == "disable" {
				from.Must("auth", "enable")
			}
			following := copyFrom(t, from.Server.URL(), out, "--follow", "--user", "root:secret")
			following.says("caught up with the source", 1)
			from.Must("--user", "root:secret", "auth", change)
			following.signal(syscall.SIGINT)
			if said := following.ends(); !strings.Contains(said, words+": starting again") {
				t.Errorf("it did not begin again: %s", said)
			}
			sameInCopy(t, from.Server, out)
		})
	}
}

func TestACopyThatFailsAtItsLastStepGoesOn(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	from, out := toCopy(t)
	logs := filepath.Join(t.TempDir(), "logs")
	require.NoError(t, os.Mkdir(logs, 0o700))
	first := copyFrom(t, from.Server.URL(), out, "--follow", "--wal-dir", filepath.Join(logs, "wal"))
	first.says("caught up with the source", 1)
	// There is no place for the log any more when all is copied.
	require.NoError(t, errors.Join(os.Remove(logs), os.WriteFile(logs, nil, 0o600)))
	first.signal(syscall.SIGINT)
	first.wait()
	if first.command.ProcessState.Success() {
		t.Fatalf("there is no log, but %s", first.stdout.String())
	}
	from.Put("a", "meanwhile")
	goesOn(t, from, out)
}

func TestACopyIntoAFullDiskFailsInOneLineAndIsDoneOnceThereIsRoom(t *testing.T) {
	harness.NeedsEtched(t)
	from, out := toCopy(t)
	before, _, _ := content(t, from.Server)
	resize := smallDisk(t, filepath.Dir(out), "8k")
	notCopied(t, from.Server.URL(), out, "cannot take the snapshot: No space left on device")
	resize("1m")
	notCopied(t, from.Server.URL(), out, "no space left on the disk for database file")
	resize("400m")
	copyFrom(t, from.Server.URL(), out).ends()
	sameInCopy(t, from.Server, out)
	after, _, _ := content(t, from.Server)
	compare(t, before, after)
}

func TestACopyThatCannotBeIsRefusedInOneLine(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	from, out := toCopy(t)
	notCopied(t, from.Server.URL(), from.Server.DataDir, "not empty")
	notCopied(t, harness.FreePort(t), out, "cannot reach the source")
	first := copyFrom(t, from.Server.URL(), out, "--follow")
	first.says("caught up with the source", 1)
	notCopied(t, from.Server.URL(), out, "is in progress")
	first.signal(syscall.SIGKILL)
	<-first.done
	other := source(t, "--initial-cluster-token", "other")
	notCopied(t, other.Server.URL(), out, "has an unfinished copy of cluster")
	from.Must("auth", "enable")
	other.Put("a", "1")
	second := filepath.Join(t.TempDir(), "second")
	notCopied(t, from.Server.URL(), second, "user name is empty")
	notCopied(t, from.Server.URL(), second, "authentication failed", "--user", "root:wrong")
	notCopied(t, from.Server.URL(), second, "only users with the role root may", "--user", "alice:word")
}

func TestACopyIsMadeOverTlsAndByAUser(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	from, out := toCopy(t, "--listen-client-urls=http://<client>,https://<client>", "--auto-tls")
	from.Must("auth", "enable")
	ca := filepath.Join(from.Server.DataDir, "fixtures", "client", "cert.pem")
	copyFrom(t, "https://"+from.Server.Client, out, "--cacert", ca, "--user", "root:secret").ends()
	sameInCopy(t, from.Server, out)
}

func TestOlderReleasesAndEtchedItselfAreCopiedToo(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	for _, kind := range append(slices.Clone(older), harness.Etched) {
		t.Run(string(kind)+" as source", func(t *testing.T) {
			t.Parallel()
			from, out := sourceOf(t, kind), filepath.Join(t.TempDir(), "out")
			fill(from)
			// The first endpoint is nobody's.
			copyFrom(t, harness.FreePort(t)+","+from.Server.Client, out).ends()
			sameInCopy(t, from.Server, out)
		})
	}
}
