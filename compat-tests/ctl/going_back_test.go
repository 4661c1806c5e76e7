package ctl

import (
	"bytes"
	"context"
	"fmt"
	"hash/maphash"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/metadata"

	"etched.local/compat-tests/support/harness"
)

// A directory that etched left behind becomes one of etcd's: etcd has to tell of it what etched tells of its own.

// etched is a case on an etched of its own.
func etched(t *testing.T, flags ...string) *Case {
	t.Helper()
	return sourceOf(t, harness.Etched, flags...)
}

// goBack makes etcd's directory and says where it is; the source keeps every byte.
func goBack(t *testing.T, data string) string {
	t.Helper()
	before := sums(t, data)
	out := filepath.Join(t.TempDir(), "out")
	if output, err := toEtcd(data, out); err != nil {
		t.Fatalf("%v\n%s", err, output)
	}
	unchanged(t, data, before)
	return out
}

func unchanged(t *testing.T, data string, before map[string]uint64) {
	t.Helper()
	after := sums(t, data)
	for path, sum := range after {
		if before[path] != sum {
			t.Errorf("%s was changed", path)
		}
	}
	if len(after) != len(before) {
		t.Errorf("%d files before, %d after", len(before), len(after))
	}
}

func migration(ctx context.Context, data, out string) *exec.Cmd {
	return exec.CommandContext(ctx, harness.Binary("etchedutl"), "migrate", "--to", "etcd", "--data-dir", data, "--out-dir", out)
}

func toEtcd(data, out string) (string, error) {
	output, err := migration(context.Background(), data, out).CombinedOutput()
	return string(output), err
}

// notToEtcd expects a try that ends by itself, with one line on stderr that has these words, and leaves nothing behind.
func notToEtcd(t *testing.T, data, out string, words ...string) {
	t.Helper()
	var stdout, stderr bytes.Buffer
	command := migration(t.Context(), data, out)
	command.Stdout, command.Stderr = &stdout, &stderr
	err := command.Run()
	line := stderr.String()
	if command.ProcessState.ExitCode() != 1 || stdout.Len() > 0 || strings.Count(line, "\n") != 1 {
		t.Errorf("%v is not status 1 with one line on stderr: %s%s", err, stdout.String(), line)
	}
	for _, word := range words {
		if !strings.Contains(line, word) {
			t.Errorf("%q is not in %s", word, line)
		}
	}
	if left, _ := filepath.Glob(filepath.Join(out, "member*")); len(left) > 0 {
		t.Errorf("left behind: %v", left)
	}
}

// etcdHas expects so many keys of etcd on a directory.
func etcdHas(t *testing.T, data string, keys int64) {
	t.Helper()
	served := harness.Start(t, harness.Etcd, "--data-dir", data)
	answer, err := pb.NewKVClient(served.Dial(t)).Range(t.Context(), &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, CountOnly: true})
	if err != nil || answer.Count != keys {
		t.Errorf("%v, %v instead of %d keys", answer, err, keys)
	}
}

// smallDisk puts a file system of that size on a folder, and gives what changes the size. Only the test's goroutine and the
// processes that it starts from here on see it, so that it is gone with them, however they end. That test must not be
// parallel: with its thread ends every process that this thread has ever started, also for other tests.
func smallDisk(t *testing.T, dir, size string) (resize func(size string)) {
	t.Helper()
	runtime.LockOSThread() // and never unlocked: the thread ends with the goroutine, and its mounts with the thread
	if err := syscall.Unshare(syscall.CLONE_NEWNS); err != nil {
		t.Skip("[needs root] ", err)
	}
	require.NoError(t, syscall.Mount("", "/", "", syscall.MS_REC|syscall.MS_PRIVATE, ""))
	require.NoError(t, syscall.Mount("tmpfs", dir, "tmpfs", 0, "size="+size))
	// The folder cannot be removed before.
	t.Cleanup(func() { _ = syscall.Unmount(dir, syscall.MNT_DETACH) })
	return func(size string) {
		t.Helper()
		require.NoError(t, syscall.Mount("tmpfs", dir, "tmpfs", syscall.MS_REMOUNT, "size="+size))
	}
}

// sumSeed makes the sums of one run comparable.
var sumSeed = maphash.MakeSeed()

// sums has a hash of each file. It reads them in parts, because each file of a log has 64 MB.
func sums(t *testing.T, data string) map[string]uint64 {
	t.Helper()
	found := map[string]uint64{}
	require.NoError(t, filepath.WalkDir(data, func(path string, entry os.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		file, err := os.Open(path)
		if err != nil {
			return err
		}
		defer file.Close()
		var sum maphash.Hash
		sum.SetSeed(sumSeed)
		_, err = io.Copy(&sum, file)
		found[path] = sum.Sum64()
		return err
	}))
	return found
}

// history is every key at the revisions that are not compacted, and every event since the floor.
func history(t *testing.T, server *harness.Server) []string {
	t.Helper()
	var (
		conn  = server.Dial(t)
		kv    = pb.NewKVClient(conn)
		ctx   = t.Context()
		lines []string
	)
	login, err := pb.NewAuthClient(conn).Authenticate(ctx, &pb.AuthenticateRequest{Name: "root", Password: "secret"})
	if err == nil {
		ctx = metadata.AppendToOutgoingContext(ctx, "token", login.Token)
	}
	all := func(revision int64) *pb.RangeResponse {
		answer, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, Revision: revision})
		if err != nil {
			lines = append(lines, fmt.Sprintf("at %d: %v", revision, err))
			return nil
		}
		return answer
	}
	last, floor := all(0).Header.Revision, int64(0)
	// The gate reads both ends of a long history, and samples between them. The watch below has each event.
	stride := harness.GateOrAll(1+last/30, 1)
	for revision := int64(1); revision <= last; revision++ {
		if floor > 0 && revision > floor+15 && revision < last-10 && revision%stride != 0 {
			continue
		}
		answer := all(revision)
		if answer == nil {
			continue
		}
		if floor == 0 {
			floor = revision
		}
		var sum maphash.Hash
		sum.SetSeed(sumSeed)
		for _, key := range answer.Kvs {
			maphash.WriteComparable(&sum, [...]int64{int64(len(key.Key)), int64(len(key.Value)),
				key.CreateRevision, key.ModRevision, key.Version, key.Lease})
			_, _ = sum.Write(key.Key)
			_, _ = sum.Write(key.Value)
		}
		lines = append(lines, fmt.Sprintf("at %d: %d keys, %x", revision, answer.Count, sum.Sum64()))
	}
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	watch, err := pb.NewWatchClient(conn).Watch(ctx)
	require.NoError(t, err)
	create := &pb.WatchCreateRequest{Key: []byte{0}, RangeEnd: []byte{0}, StartRevision: floor, PrevKv: true}
	require.NoError(t, watch.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}))
	// An empty store stands at revision 1, of which there is nothing to tell.
	for seen := int64(1); seen < last; {
		answer, err := watch.Recv()
		if err != nil || answer.Canceled {
			t.Fatalf("%v, %v", answer, err)
		}
		for _, event := range answer.Events {
			lines = append(lines, fmt.Sprintf("event %v", event))
			seen = event.Kv.ModRevision
		}
	}
	return lines
}

// everything that a server says of itself.
func everything(t *testing.T, server *harness.Server) []string {
	t.Helper()
	return append(facts(t, server), history(t, server)...)
}

// sameAfterGoingBack starts etched on a copy of its directory and etcd on what is made for it, compares what they say, lets
// etcd write on, and has that taken over again.
func sameAfterGoingBack(t *testing.T, data string) {
	t.Helper()
	out := goBack(t, data)
	mine := copied(t, data)
	ours := harness.Start(t, harness.Etched, "--data-dir", mine, "--bcrypt-cost", "4")
	said := everything(t, ours)
	ours.Stop(t)
	back := harness.Start(t, harness.Etcd, "--data-dir", out, "--bcrypt-cost", "4")
	back.DataDir = out
	compare(t, everything(t, back), said)
	conn := back.Dial(t)
	ctx := t.Context()
	login, err := pb.NewAuthClient(conn).Authenticate(ctx, &pb.AuthenticateRequest{Name: "root", Password: "secret"})
	if err == nil {
		ctx = metadata.AppendToOutgoingContext(ctx, "token", login.Token)
	}
	if _, err := pb.NewMaintenanceClient(conn).Alarm(ctx, &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, Alarm: pb.AlarmType_NOSPACE}); err != nil {
		t.Fatal(err)
	}
	for i := range 50 {
		if _, err := pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: []byte(fmt.Sprint("back", i%20)), Value: []byte("x")}); err != nil {
			t.Fatal(err)
		}
	}
	back.Kill()
	sameFromCopies(t, out)
}

func TestADirectoryOfOursGoesBackToEtcd(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	for name, leave := range map[string]func(t *testing.T) string{
		"ended": func(t *testing.T) string {
			from := etched(t)
			fill(from)
			from.Server.Stop(t)
			return from.Server.DataDir
		},
		"killed, with users asked for": func(t *testing.T) string {
			from := etched(t)
			fill(from)
			from.Must("auth", "enable")
			from.Server.Kill()
			return from.Server.DataDir
		},
		"killed, its log short": func(t *testing.T) string {
			from := etched(t, "--snapshot-count", "100")
			fill(from)
			from.Server.Kill()
			from.Server.Restart(t)
			from.Server.Kill()
			return from.Server.DataDir
		},
		"taken over from etcd before": func(t *testing.T) string {
			first := (&Case{Case: &harness.Case{T: t}}).filled()
			first.Server.Kill()
			served := harness.Start(t, harness.Etched, "--data-dir", first.Server.DataDir)
			served.Kill()
			return first.Server.DataDir
		},
		"with a member that never started": func(t *testing.T) string {
			from := etched(t)
			fill(from)
			from.Must("member", "add", "y", "--learner", "--peer-urls=http://127.0.0.1:1")
			from.Server.Stop(t)
			return from.Server.DataDir
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			sameAfterGoingBack(t, leave(t))
		})
	}
}

func TestWhatCannotGoBackIsRefusedInOneLineAndASecondTryWorks(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	from := etched(t)
	from.Put("a", "1")
	data, out := from.Server.DataDir, filepath.Join(t.TempDir(), "out")
	refused := func(data, words string) {
		t.Helper()
		notToEtcd(t, data, out, words)
	}
	refused(data, "in use")
	from.Server.Stop(t)
	refused(filepath.Join(data, "nothing"), "no such file or directory")
	source := source(t)
	source.Server.Stop(t)
	refused(source.Server.DataDir, "already is a data directory of etcd;")
	for name, damage := range map[string]func(content []byte) []byte{
		"cut short": func(content []byte) []byte { return content[:len(content)/2] },
		"empty":     func([]byte) []byte { return nil },
	} {
		damaged := filepath.Join(t.TempDir(), "damaged")
		harness.RunProgram(t, "cp", "-a", "--sparse=always", data, damaged)
		store := filepath.Join(damaged, "member", "snap", "db")
		content, err := os.ReadFile(store)
		require.NoError(t, err)
		require.NoError(t, os.WriteFile(store, damage(content), 0o600))
		t.Log(name)
		refused(damaged, "cannot migrate")
	}
	require.NoError(t, os.MkdirAll(filepath.Join(out, "mine"), 0o700))
	refused(data, "is not empty")
	require.NoError(t, os.Remove(filepath.Join(out, "mine")))
	if output, err := toEtcd(data, out); err != nil || !strings.Contains(output, "wrote a data directory for etcd: "+out) {
		t.Fatalf("%v\n%s", err, output)
	}
	entries, err := os.ReadDir(out)
	if err != nil || len(entries) != 1 {
		t.Error(entries, err)
	}
	etcdHas(t, out, 1)
}

func TestGoingBackIntoAFullDiskIsRefusedInOneLineAndWorksOnceThereIsRoom(t *testing.T) {
	harness.NeedsEtched(t)
	from := etched(t)
	from.Put("a", "1")
	from.Server.Stop(t)
	data, disk := from.Server.DataDir, t.TempDir()
	before, out := sums(t, data), filepath.Join(disk, "out")
	resize := smallDisk(t, disk, "8k")
	notToEtcd(t, data, out, filepath.Join("snap", "db"), "no space left on device")
	resize("4m")
	notToEtcd(t, data, out, "wal: cannot reserve space", "No space left on device")
	unchanged(t, data, before)
	resize("400m")
	if output, err := toEtcd(data, out); err != nil {
		t.Fatalf("with room: %v\n%s", err, output)
	}
	unchanged(t, data, before)
	etcdHas(t, out, 1)
}

func TestGoingBackThatWasKilledIsDoneByTheNextTry(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	const keys, wanted, triesMax = 40, 3, 20
	from := etched(t)
	value := strings.Repeat("x", 1<<20)
	for i := range keys {
		from.Put(fmt.Sprint("key", i), value)
	}
	from.Server.Stop(t)
	data, out := from.Server.DataDir, filepath.Join(t.TempDir(), "out")
	before := sums(t, data)
	isThere := func(name string) bool {
		_, err := os.Stat(filepath.Join(out, name))
		return err == nil
	}
	for tries, kills := 1, 0; kills < wanted; tries++ {
		if tries > triesMax {
			t.Fatalf("only %d of %d kills came before the end", kills, triesMax)
		}
		require.NoError(t, os.RemoveAll(out))
		tool := harness.Background(t, migration(t.Context(), data, out))
		harness.Eventually(t, "the database is being written", func() bool {
			return isThere("member.restore/snap/db") || isThere("member")
		})
		tool.Kill()
		if isThere("member") {
			continue // it was done already
		}
		kills++
		if output, err := toEtcd(data, out); err != nil {
			t.Fatalf("after a kill: %v\n%s", err, output)
		}
		if isThere("member.restore") {
			t.Error("what the killed one left is there still")
		}
	}
	unchanged(t, data, before)
	etcdHas(t, out, keys)
}

// etcd must not take a data directory of etched for one in which it can start without data.
func TestEtcdOnADirectoryOfOursRefusesAndLeavesItAlone(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	for name, end := range map[string]func(*Case){
		"ended":  func(c *Case) { c.Server.Stop(c.T) },
		"killed": func(c *Case) { c.Server.Kill() },
	} {
		for _, kind := range append([]harness.Kind{harness.Etcd}, older...) {
			t.Run(fmt.Sprintf("%s, then %s", name, kind), func(t *testing.T) {
				needs(t, kind)
				from := etched(t)
				from.Put("a", "1")
				end(from)
				before := sums(t, from.Server.DataDir)
				client, peer := "http://"+harness.FreePort(t), "http://"+harness.FreePort(t)
				output, err := exec.CommandContext(t.Context(), harness.Binary(string(kind)), "--data-dir", from.Server.DataDir,
					"--listen-client-urls", client, "--advertise-client-urls", client, "--listen-peer-urls", peer).CombinedOutput()
				if err == nil || !strings.Contains(string(output), "invalid database") {
					t.Errorf("%s on it: %v\n%s", kind, err, output)
				}
				after := sums(t, from.Server.DataDir)
				for path, sum := range before {
					if after[path] != sum {
						t.Errorf("%s changed %s", kind, path)
					}
				}
				from.Server.Restart(t)
				answer, err := pb.NewKVClient(from.Server.Dial(t)).Range(t.Context(), &pb.RangeRequest{Key: []byte("a")})
				if err != nil || len(answer.Kvs) != 1 {
					t.Error(answer, err)
				}
			})
		}
	}
}
