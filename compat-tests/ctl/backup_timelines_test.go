package ctl

import (
	"encoding/json"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etched.local/compat-tests/support/harness"
)

// A restore must use the right history and the right moment, or say that it cannot.

// timeline is an item of `backup list -w json`.
type timeline struct {
	Timeline     string
	IsAbandoned  bool
	Ranges, Gaps []struct{ FirstRevision, LastRevision int64 }
}

func (b backups) timelines(t *testing.T) (all []timeline) {
	t.Helper()
	require.NoError(t, json.Unmarshal([]byte(b.must(t, "list", "-w", "json")), &all))
	return all
}

// The second server has the id and the term of the first one, and a higher revision.
func TestABackupDoesNotContinueWithAnotherHistoryOfTheSameCluster(t *testing.T) {
	t.Parallel()
	for name, change := range map[string]func(from *Case){
		"after a put":      func(from *Case) { from.Put("a", "first") },
		"after a deletion": func(from *Case) { from.Delete("a") },
		"after a base":     func(*Case) {},
	} {
		t.Run(name, func(t *testing.T) {
			onEach(t, func(t *testing.T, from *Case) {
				b, metrics := inFolder(t), harness.FreePort(t)
				from.Put("a", "0")
				running := b.run(t, from.Server.URL(), "--metrics-addr", metrics)
				running.says("stored a base", 1)
				change(from)
				changed := float64(time.Now().UnixMilli()) / 1000
				harness.Eventually(t, "a later answer of the watch", func() bool {
					return backupMetric(t, metrics, "stored_until_seconds") > changed+0.1
				})
				stop(t, running)
				other := sourceOf(t, from.Server.Kind)
				for range 4 {
					other.Put("b", "second")
				}
				running = b.run(t, other.Server.URL())
				running.says("backing up cluster", 1)
				running.says("stored a base", 1)
				require.Contains(t, running.stderr.String(), "starting a new timeline")
				// The deletion left no keys to lose.
				if name != "after a deletion" {
					b.acceptLosses(t)
				}
				b.matches(t, other, 2)
				stop(t, running)
				first := b.timelines(t)[0].Timeline
				require.Contains(t, b.must(t, "verify", "--timeline", first, "--endpoints", from.Server.URL()), "the same hash")
			})
		})
	}
}

func TestABackupOfAClusterWithARaisedRevisionBeginsANewTimeline(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	from, b := sourceOf(t, harness.Etcd), inFolder(t)
	from.Put("a", "1")
	running := b.run(t, from.Server.URL())
	running.says("stored a base", 1)
	stop(t, running)
	data := filepath.Join(t.TempDir(), "data")
	b.must(t, "restore", "--to", "etcd", "--data-dir", data, "--bump-revision", "1000", "--mark-compacted",
		"--initial-cluster", "default="+harness.AdvertisedPeer, "--initial-advertise-peer-urls", harness.AdvertisedPeer)
	running = b.run(t, harness.Start(t, harness.Etcd, "--data-dir", data).URL())
	running.says("stored a base", 1)
	stop(t, running)
	require.Contains(t, running.stderr.String(), "starting a new timeline")
	require.Contains(t, b.must(t, "diff", "2"), "0 keys differ between revisions 2 and 1002")
}

func TestABackupOfAnotherClusterIsRestoredOnlyByItsName(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	from, other, b := sourceOf(t, harness.Etched), sourceOf(t, harness.Etched, "--initial-cluster-token", "other"), inFolder(t)
	other.Put("a/other", "1")
	running := b.run(t, from.Server.URL())
	running.says("stored a base", 1)
	b.stores(t, from.Put("a/one", "1").Header.Revision)
	name := b.timelines(t)[0].Timeline
	restore := []string{"--prefix", "a/", "--endpoints", other.Server.URL(), "--apply"}
	b.refuses(t, "to restore its keys there anyway, add --timeline "+name, "restore", restore...)
	b.refuses(t, "--name applies only to a data directory", "restore", append(restore, "--name", "n1")...)
	second := b.run(t, other.Server.URL())
	second.says("this location contains the backup of another cluster", 1)
	second.says("stored a base", 1)
	backups{place: b.place, only: name}.reaches(t, from)
	stop(t, running)
	stop(t, second)
	for _, command := range []string{"status", "verify"} {
		b.refuses(t, "two clusters were backed up to this location at the same time", command)
	}
	b.refuses(t, "two clusters", "restore", "--data-dir", filepath.Join(t.TempDir(), "data"))
	require.Contains(t, b.must(t, "restore", append(restore, "--timeline", name)...), "restored 2 keys")
}

func TestABackupThatWasStalledSaysThatItDoesNotKnowTheMomentsOfThatTime(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	from, b := sourceOf(t, harness.Etched), inFolder(t)
	running := b.run(t, from.Server.URL())
	running.says("stored a base", 1)
	b.reaches(t, from)
	running.signal(syscall.SIGSTOP)
	from.Put("unseen", "1")
	// A backup accepts a delay of two seconds.
	time.Sleep(3 * time.Second)
	moment := time.Now().Add(-time.Second).Format(time.RFC3339Nano)
	running.signal(syscall.SIGCONT)
	b.reaches(t, from)
	require.Contains(t, b.must(t, "diff", moment), "the backup has no restore point between ")
	// The first moment that the list names can be restored.
	first := regexp.MustCompile(`moments from (\S+) to`).FindStringSubmatch(b.must(t, "list"))
	b.must(t, "diff", first[1])
	stop(t, running)
}

func TestABackupWithAMissingPieceIsNotRestoredToAnEarlierRevisionUnasked(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	from, b := sourceOf(t, harness.Etched), inFolder(t)
	running := b.run(t, from.Server.URL())
	running.says("stored a base", 1)
	for number := range 2 {
		b.stores(t, from.Put("a", strconv.Itoa(number)).Header.Revision)
	}
	stop(t, running)
	pieces, err := filepath.Glob(filepath.Join(b.place, "*", "changes", "*02.0-*03.0-*"))
	require.NoError(t, err)
	require.Len(t, pieces, 1)
	require.NoError(t, os.Remove(pieces[0]))
	data := filepath.Join(t.TempDir(), "data")
	b.refuses(t, "revisions 2 to 2 are missing", "restore", "--data-dir", data)
	require.NoDirExists(t, data)
	b.refuses(t, "revisions 2 to 2 are missing", "verify")
	require.Contains(t, b.must(t, "list"), "revisions 2 to 2 are missing")
	// The cluster still has the revision.
	running = b.run(t, from.Server.URL())
	b.matches(t, from, 1)
	stop(t, running)
}

// The second base has all revisions that follow the first one's pieces, but not the earlier ones.
func TestAHistoryHasTheChangesOfAllBasesAndShowsKubernetesObjectsAsYAML(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	from, b := sourceOf(t, harness.Etched), inFolder(t)
	field := func(number byte, content string) string {
		return string([]byte{number<<3 | 2, byte(len(content))}) + content
	}
	put := func(color string) int64 {
		object := field(1, field(1, "shop")) + field(2, field(1, "color")+field(2, color))
		return from.Put("key", "k8s\x00"+field(1, field(1, "v1")+field(2, "ConfigMap"))+field(2, object)).Header.Revision
	}
	running := b.run(t, from.Server.URL())
	running.says("stored a base", 1)
	put("red")
	b.stores(t, put("green"))
	stop(t, running)
	_, err := from.KV.Compact(t.Context(), &pb.CompactionRequest{Revision: put("blue"), Physical: true})
	require.NoError(t, err)
	running = b.run(t, from.Server.URL())
	running.says("stored a base", 1)
	stop(t, running)
	// With only this flag, the last hours stay too.
	running = b.run(t, from.Server.URL(), "--keep-daily", "30")
	b.reaches(t, from)
	stop(t, running)
	said := b.must(t, "history", "key")
	for _, line := range []string{"    kind: ConfigMap\n", "      color: red\n", "    +  color: green\n", "    +  color: blue\n"} {
		require.Contains(t, said, line)
	}
}
