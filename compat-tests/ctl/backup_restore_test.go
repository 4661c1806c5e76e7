package ctl

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etched.local/compat-tests/support/harness"
)

// refuses runs a command that has to fail with one line, which has these words.
func (b backups) refuses(t *testing.T, words, name string, more ...string) {
	t.Helper()
	said, err := b.command(append([]string{name, "--from", b.place}, more...)...).CombinedOutput()
	if err == nil || strings.Count(string(said), "\n") != 1 || !strings.Contains(string(said), words) {
		t.Errorf("%s %v: %v is not one line with %q:\n%s", name, more, err, words, said)
	}
}

// served restores a revision for a server of this kind, and starts it.
func (b backups) served(t *testing.T, kind harness.Kind, revision int64) *Case {
	t.Helper()
	data, to := filepath.Join(t.TempDir(), "data"), "etcd"
	if kind == harness.Etched {
		to = "etched"
	}
	b.must(t, "restore", "--revision", strconv.FormatInt(revision, 10), "--to", to, "--data-dir", data, "--bump-revision", "0",
		"--initial-cluster", "default="+harness.AdvertisedPeer, "--initial-advertise-peer-urls", harness.AdvertisedPeer)
	return caseOn(t, harness.Start(t, kind, "--data-dir", data))
}

func hashAt(t *testing.T, c *Case, revision int64) uint32 {
	t.Helper()
	answer, err := c.Maintenance.HashKV(t.Context(), &pb.HashKVRequest{Revision: revision})
	require.NoError(t, err)
	return answer.Hash
}

func TestARestoredRevisionHasTheHashThatTheServerHad(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	for _, kind := range append([]harness.Kind{harness.Etcd, harness.Etched}, older...) {
		t.Run(string(kind), func(t *testing.T) {
			t.Parallel()
			needs(t, kind)
			from, b := sourceOf(t, kind), inFolder(t)
			running := b.run(t, from.Server.URL())
			running.says("stored a base", 1)
			lease := from.Grant(0x4d2, 600)
			_, err := from.KV.Put(t.Context(), &pb.PutRequest{Key: []byte("leased"), Value: []byte("1"), Lease: lease})
			require.NoError(t, err)
			end := writers(from)
			advance(from, 40)
			revision := from.Put("middle", "1").Header.Revision
			expected := hashAt(t, from, revision)
			advance(from, 10)
			end()
			b.stores(t, revision)
			stop(t, running)
			for _, server := range []harness.Kind{kind, harness.Etched} {
				restored := b.served(t, server, revision)
				if hash := hashAt(t, restored, revision); hash != expected {
					t.Errorf("%s has hash %d at revision %d, the source had %d", server, hash, revision, expected)
				}
				told, err := restored.Lease.LeaseTimeToLive(t.Context(), &pb.LeaseTimeToLiveRequest{ID: lease, Keys: true})
				require.NoError(t, err)
				if told.GrantedTTL != 600 || len(told.Keys) != 1 {
					t.Errorf("the lease on %s: %v", server, told)
				}
				if next := restored.Put("after", "1").Header.Revision; next != revision+1 {
					t.Errorf("revision %d follows %d on %s", next, revision, server)
				}
			}
		})
	}
}

func TestARestoredMomentHasTheRolesOfThatTimeUntilItIsPruned(t *testing.T) {
	onEach(t, func(t *testing.T, from *Case) {
		b, auth := inFolder(t), pb.NewAuthClient(from.Conn)
		_, err := auth.RoleAdd(t.Context(), &pb.AuthRoleAddRequest{Name: "app"})
		require.NoError(t, err)
		running := b.run(t, from.Server.URL())
		running.says("stored a base", 1)
		b.storesStates(t, 1)
		stop(t, running)
		before := time.Now().UTC().Format(time.RFC3339Nano)
		// The revision stays the same.
		_, err = auth.RoleDelete(t.Context(), &pb.AuthRoleDeleteRequest{Role: "app"})
		require.NoError(t, err)
		running = b.run(t, from.Server.URL())
		running.says("stored a base", 1)
		stop(t, running)
		roles := func(moment string) []string {
			data := filepath.Join(t.TempDir(), "data")
			b.must(t, "restore", "--at", moment, "--data-dir", data,
				"--initial-cluster", "default="+harness.AdvertisedPeer, "--initial-advertise-peer-urls", harness.AdvertisedPeer)
			restored := pb.NewAuthClient(harness.Start(t, harness.Etched, "--data-dir", data).Dial(t))
			answer, err := restored.RoleList(t.Context(), &pb.AuthRoleListRequest{})
			require.NoError(t, err)
			return answer.Roles
		}
		require.Equal(t, []string{"app"}, roles(before))
		require.Empty(t, roles("now"))
		b.must(t, "prune", "--keep-hourly", "0", "--keep-daily", "0")
		require.Empty(t, roles("now"))
		b.refuses(t, "the requested time is before the start of the backup", "restore", "--at", before, "--data-dir", filepath.Join(t.TempDir(), "data"))
	})
}

func TestARestoreHasTheRolesOfABaseThatIsNewerThanTheLastState(t *testing.T) {
	onEach(t, func(t *testing.T, from *Case) {
		b := inFolder(t)
		running := b.started(t, from.Server.URL())
		b.storesStates(t, 1)
		first := b.objects(t, "states/*.zst")[0]
		_, err := pb.NewAuthClient(from.Conn).RoleAdd(t.Context(), &pb.AuthRoleAddRequest{Name: "app"})
		require.NoError(t, err)
		running.signal(syscall.SIGUSR1)
		running.saysInTheEnd("stored a base", 2)
		stop(t, running)
		for _, state := range b.objects(t, "states/*.zst") {
			if state != first {
				require.NoError(t, os.Remove(state))
			}
		}
		data := filepath.Join(t.TempDir(), "data")
		b.must(t, "restore", "--data-dir", data,
			"--initial-cluster", "default="+harness.AdvertisedPeer, "--initial-advertise-peer-urls", harness.AdvertisedPeer)
		restored := pb.NewAuthClient(harness.Start(t, harness.Etched, "--data-dir", data).Dial(t))
		answer, err := restored.RoleList(t.Context(), &pb.AuthRoleListRequest{})
		require.NoError(t, err)
		require.Equal(t, []string{"app"}, answer.Roles)
	})
}

// Times in a transcript, and the moments in its commands.
var (
	aTime    = regexp.MustCompile(`\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ`)
	accident = regexp.MustCompile("(?s)## Some keys\n.*?```console\n(.*?)```")
)

// transcript has the commands and outputs of an accident in docs/RESTORE.md.
func transcript(t *testing.T) string {
	t.Helper()
	_, here, _, _ := runtime.Caller(0)
	page, err := os.ReadFile(filepath.Join(filepath.Dir(here), "..", "..", "docs", "RESTORE.md"))
	require.NoError(t, err)
	found := accident.FindSubmatch(page)
	require.NotNil(t, found)
	return string(found[1])
}

func TestADeletedPrefixIsRestoredAsTheDocumentsShow(t *testing.T) {
	onEach(t, func(t *testing.T, from *Case) {
		b := inFolder(t)
		running := b.run(t, from.Server.URL())
		running.says("stored a base", 1)
		from.Put("/shop/color", "green")
		from.Put("/shop/size", "7")
		b.stores(t, from.Put("/users/ann", "1").Header.Revision)
		// The next whole second is after these writes and before the accident.
		before := time.Now().Truncate(time.Second).Add(time.Second)
		time.Sleep(time.Until(before))
		expected, said := transcript(t), strings.Builder{}
		for _, line := range strings.Split(expected, "\n") {
			command, found := strings.CutPrefix(line, "$ ")
			if !found {
				continue
			}
			said.WriteString(line + "\n")
			real := aTime.ReplaceAllString(command, before.UTC().Format(time.RFC3339))
			words := strings.Fields(strings.ReplaceAll(real, "/var/backups/etcd", b.place))
			program := exec.Command(harness.Binary(words[0]), words[1:]...)
			// etcdctl warns of variables that it does not know.
			program.Env = slices.DeleteFunc(os.Environ(), func(entry string) bool { return strings.HasPrefix(entry, "ETCDCTL_") })
			program.Env = append(program.Env, "ETCDCTL_ENDPOINTS="+from.Server.URL())
			output, err := program.CombinedOutput()
			require.NoError(t, err, "%s: %s", line, output)
			said.Write(output)
			if strings.HasPrefix(line, "$ etcdctl del") {
				b.stores(t, 5)
			}
		}
		require.Equal(t, aTime.ReplaceAllString(expected, "TIME"), aTime.ReplaceAllString(said.String(), "TIME"))
		stop(t, running)
	})
}

func TestARestoreOfKeysStopsAtAKeyThatWasChangedAfterItWasShown(t *testing.T) {
	onEach(t, func(t *testing.T, from *Case) {
		b := inFolder(t)
		running := b.run(t, from.Server.URL())
		running.says("stored a base", 1)
		lease := from.Grant(0x4d2, 600)
		put := func(key, value string, lease int64) int64 {
			answer, err := from.KV.Put(t.Context(), &pb.PutRequest{Key: []byte(key), Value: []byte(value), Lease: lease})
			require.NoError(t, err)
			return answer.Header.Revision
		}
		// More keys than one transaction can have.
		putAll := func(count int, value string) {
			for first := 0; first < count; first += 100 {
				var puts []*pb.RequestOp
				for number := first; number < min(first+100, count); number++ {
					one := &pb.PutRequest{Key: fmt.Appendf(nil, "a/%03d", number), Value: []byte(value)}
					puts = append(puts, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: one}})
				}
				_, err := from.KV.Txn(t.Context(), &pb.TxnRequest{Success: puts})
				require.NoError(t, err)
			}
		}
		put("a/leased", "1", lease)
		putAll(150, "1")
		last := put("b", "1", 0)
		// By then the backup knows the TTL of the lease.
		b.stores(t, last)
		good := strconv.FormatInt(last, 10)
		_, err := from.Lease.LeaseRevoke(t.Context(), &pb.LeaseRevokeRequest{ID: lease})
		require.NoError(t, err)
		from.Delete("a/149")
		put("a/new", "2", 0)
		put("b", "2", 0)
		putAll(149, "2")
		b.stores(t, put("c", "1", 0))
		stop(t, running)
		restore := []string{"--revision", good, "--prefix", "a/", "--endpoints", from.Server.URL()}
		said := b.must(t, "restore", restore...)
		require.Contains(t, said, "change a/007\n    -2\n    +1\n")
		require.Contains(t, said, "delete a/new\n")
		require.Contains(t, said, "2 to create, 149 to change, 1 to delete\nto delete: a/new\nThis takes 2 transactions, so it is not atomic.")
		shown := said[strings.LastIndex(said, " ")+1 : len(said)-1]
		_, note, _ := execute(t, "etchedutl", append([]string{"backup", "restore", "--from", b.place, "-w", "json"}, restore...)...)
		require.Contains(t, note, "--shown "+shown+"\n")
		from.Put("a/148", "3")
		var complaint *exec.ExitError
		_, err = b.command(append([]string{"restore", "--from", b.place, "--apply", "--shown", shown}, restore...)...).Output()
		require.ErrorAs(t, err, &complaint)
		require.Equal(t, fmt.Sprintf("Error: key \"a/148\" was changed after revision %s of the cluster: compare again; "+
			"keys that were restored before this one: 0\n", strings.Split(shown, "-")[0]), string(complaint.Stderr))
		require.Contains(t, b.must(t, "restore", append(restore, "--apply")...), "restored 152 keys as they were at revision "+good)
		require.Contains(t, b.must(t, "restore", restore...), "nothing to restore")
		require.Equal(t, "nothing to restore: neither the cluster nor revision "+good+" has a key with this prefix\n",
			b.must(t, "restore", "--revision", good, "--prefix", "/a/", "--endpoints", from.Server.URL()))
		answer, err := from.KV.Range(t.Context(), &pb.RangeRequest{Key: []byte("a/"), RangeEnd: []byte("c")})
		require.NoError(t, err)
		require.Len(t, answer.Kvs, 152)
		for _, kv := range answer.Kvs {
			if changed := string(kv.Key) == "b"; (string(kv.Value) == "2") != changed {
				t.Errorf("%s is %s", kv.Key, kv.Value)
			}
		}
		told, err := from.Lease.LeaseTimeToLive(t.Context(), &pb.LeaseTimeToLiveRequest{ID: lease, Keys: true})
		require.NoError(t, err)
		if told.GrantedTTL != 600 || len(told.Keys) != 1 {
			t.Errorf("the lease: %v", told)
		}
	})
}

func TestAHistoryHasChangesThatTheClusterHasCompacted(t *testing.T) {
	onEach(t, func(t *testing.T, from *Case) {
		b := inFolder(t)
		from.Put("color", "red")
		running := b.run(t, from.Server.URL())
		running.says("stored a base", 1)
		from.Put("color", "green")
		from.Delete("color")
		last := from.Put("other", "1").Header.Revision
		b.stores(t, last)
		_, err := from.KV.Compact(t.Context(), &pb.CompactionRequest{Revision: last, Physical: true})
		require.NoError(t, err)
		said := b.must(t, "history", "color")
		require.Equal(t, `revision 2, before TIME: created
    red
revision 3, TIME: changed
    -red
    +green
revision 4, TIME: deleted
`, aTime.ReplaceAllString(said, "TIME"))
		said = b.must(t, "diff", "2", "3", "-w", "json")
		var difference struct{ Key, Old, New []byte }
		require.NoError(t, json.Unmarshal([]byte(said), &difference), said)
		require.Equal(t, "color red green", fmt.Sprintf("%s %s %s", difference.Key, difference.Old, difference.New))
		b.refuses(t, `no changes to key "missing"`, "history", "missing")
		stop(t, running)
	})
}

// Not parallel, because of its small disk.
func TestABackupThatCannotBeRestoredIsRefusedInOneLineAndLeavesNothing(t *testing.T) {
	harness.NeedsEtched(t)
	from, b := sourceOf(t, harness.Etched), inFolder(t)
	running := b.run(t, from.Server.URL())
	running.says("stored a base", 1)
	for number := range 3 {
		// Each revision in a piece of its own.
		b.stores(t, from.Put("a", strconv.Itoa(number)).Header.Revision)
	}
	stop(t, running)
	out := t.TempDir()
	restore := func(b backups, words string, more ...string) {
		t.Helper()
		b.refuses(t, words, "restore", append(more, "--data-dir", filepath.Join(out, "data"))...)
		left, err := os.ReadDir(out)
		require.NoError(t, err)
		require.Empty(t, left)
	}
	restore(b, "the requested time is before the start of the backup (", "--at", "2020-01-01T00:00:00Z")
	restore(b, "the requested time is after the end of the backup (", "--at", "2200-01-01T00:00:00Z")
	restore(b, "revision 5 cannot be restored", "--revision", "5")
	for _, moment := range []string{"now", "1s ago", "2026-12-24 10:42"} {
		restore(b, "pass each the same --revision, or the same --at with a date and a time zone", "--at", moment,
			"--initial-cluster", "default=http://localhost:2380,other=http://localhost:2381")
	}
	foreign := t.TempDir()
	require.NoError(t, os.WriteFile(filepath.Join(foreign, "notes.txt"), nil, 0o600))
	restore(backups{place: foreign}, "contains other files, but no backup")
	restore(backups{place: filepath.Join(out, "missing")}, "there is no backup in ")
	damaged := backups{place: filepath.Join(t.TempDir(), "backup")}
	require.NoError(t, os.CopyFS(damaged.place, os.DirFS(b.place)))
	pieces, err := filepath.Glob(filepath.Join(damaged.place, "*", "changes", "*"))
	require.NoError(t, err)
	require.NotEmpty(t, pieces)
	for _, piece := range pieces {
		content, err := os.ReadFile(piece)
		require.NoError(t, err)
		content[len(content)/2] ^= 1
		require.NoError(t, os.WriteFile(piece, content, 0o600))
	}
	restore(damaged, "is damaged: its checksum is wrong", "--revision", "4")
	for _, piece := range pieces {
		require.NoError(t, os.Remove(piece))
	}
	restore(damaged, "revision 4 cannot be restored", "--revision", "4")
	smallDisk(t, out, "8k")
	restore(b, "No space left on device", "--revision", "4")
}
