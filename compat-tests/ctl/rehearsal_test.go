package ctl

// `etchedutl migrate --rehearse` on the files of real etcd.

import (
	"bytes"
	"encoding/json"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	bolt "go.etcd.io/bbolt"

	"etched.local/compat-tests/support/harness"
)

// rehearsalInputs are a snapshot, and the directory of the same server after more writes.
func rehearsalInputs(t *testing.T, kind harness.Kind) (snapshot, data string) {
	t.Helper()
	src, snapshot := sourceOf(t, kind, "--snapshot-count=10"), filepath.Join(t.TempDir(), "snapshot")
	src.Put("first", "1")
	src.Must("snapshot", "save", snapshot)
	src.Put("planted", "private value")
	populate(src)
	src.Server.Stop(t)
	return snapshot, src.Server.DataDir
}

// rehearse expects this exit code, and returns the report. No temporary file stays.
func rehearse(t *testing.T, want int, snapshot, data string, extra ...string) string {
	t.Helper()
	workDir := t.TempDir()
	stdout, stderr, code := execute(t, "etchedutl", append([]string{"migrate", "--rehearse", snapshot, "--data-dir", data, "--work-dir", workDir}, extra...)...)
	require.Equal(t, want, code, "%s%s", stdout, stderr)
	require.NoError(t, os.Remove(workDir))
	return stdout
}

func TestRehearsalMatchesEveryReleaseAndChangesNothing(t *testing.T) {
	harness.EachKind(t, []harness.Kind{etcd34, etcd35, etcd36, harness.Etcd}, func(t *testing.T, kind harness.Kind) {
		snapshot, data := rehearsalInputs(t, kind)
		before := sums(t, data)
		var report struct {
			Verdict  string
			Compared struct {
				Entries       map[string]int
				Leases, Users int
			}
		}
		require.NoError(t, json.Unmarshal([]byte(rehearse(t, 0, snapshot, data, "-w", "json")), &report))
		require.Equal(t, "equal", report.Verdict)
		require.Subset(t, report.Compared.Entries, map[string]int{"put": 9, "delete": 1, "compaction": 1, "lease": 2})
		require.Equal(t, [2]int{2, 1}, [2]int{report.Compared.Leases, report.Compared.Users})
		unchanged(t, data, before)
	})
}

func TestRehearsalAcceptsLiveCopyWithSnapshotAsDatabase(t *testing.T) {
	harness.EachKind(t, []harness.Kind{etcd35, etcd36, harness.Etcd}, func(t *testing.T, kind harness.Kind) {
		src, first, second := sourceOf(t, kind), filepath.Join(t.TempDir(), "first"), filepath.Join(t.TempDir(), "second")
		src.Put("a", "1")
		src.Must("snapshot", "save", first)
		src.Put("a", "2")
		src.Must("snapshot", "save", second)
		src.Put("a", "3")
		data := copied(t, src.Server.DataDir)
		require.NoError(t, os.Rename(second, data+"/member/snap/db"))
		require.Regexp(t, "(?s)^Result: equal.*put 1", rehearse(t, 0, first, data))
	})
}

func TestRehearsalReportsDifferencesMissingDataAndBadSettings(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	snapshot, intact := rehearsalInputs(t, harness.Etcd)
	const store, log = "/member/snap/db", "/member/wal/0000000000000000-0000000000000000.wal"
	// The rest is reserved space, which would only make the copies slow.
	require.NoError(t, os.Truncate(intact+log, 1<<20))
	for _, row := range [][4]string{
		{"key", "private value", "private VALUE", `key "planted" at revision 3 differs`},
		{"authUsers", "$04$", "$05$", `user "root" differs`},
		{"lease", "\xd2\x09\x10\xd8", "\xd2\x09\x10\xd9", "lease 4d2 has a different TTL"},
	} {
		data := copied(t, intact)
		database, err := bolt.Open(data+store, 0o600, nil)
		require.NoError(t, err)
		require.NoError(t, database.Update(func(tx *bolt.Tx) error {
			bucket := tx.Bucket([]byte(row[0]))
			cursor := bucket.Cursor()
			key, value := cursor.First()
			for key != nil && !bytes.Contains(value, []byte(row[1])) {
				key, value = cursor.Next()
			}
			return bucket.Put(key, bytes.ReplaceAll(value, []byte(row[1]), []byte(row[2])))
		}))
		require.NoError(t, database.Close())
		report := rehearse(t, 1, snapshot, data)
		require.Contains(t, report, row[3])
		require.NotRegexp(t, "equal|private", report)
	}

	for message, damage := range map[string]func(data string) error{
		"inconsistent.*member/snap/db":  func(data string) error { return os.Truncate(data+store, 3*4096) },
		"inconsistent.*write-ahead log": func(data string) error { return os.Truncate(data+log, 700) },
		// The name says that the entries before the ninth were in a file that etcd has removed.
		"has a gap": func(data string) error {
			return os.Rename(data+log, data+"/member/wal/0000000000000001-0000000000000009.wal")
		},
	} {
		data := copied(t, intact)
		require.NoError(t, damage(data))
		report := rehearse(t, 1, snapshot, data)
		require.Regexp(t, "(?s)^Result: inconclusive.*"+message, report)
		require.NotContains(t, report, "equal")
	}

	file := filepath.Join(t.TempDir(), "settings")
	for _, row := range []struct {
		text, words string
		code        int
	}{
		{"kind: Pod\nspec:\n  containers:\n  - command: [etcd, --experimental-initial-corrupt-check=true]", "InitialCorruptCheck=true", 0},
		// With the data of a member, etcd 3.5 ignores this variable too.
		{"# a comment\nETCD_PROXY=\"on\"", "ETCD_PROXY is a setting of an older etcd; it has no effect", 0},
		{"ETCD_OPTS=--proxy=on", "would not start: --proxy", 1},
		{"ETCD_NAME=a", "--check --data-dir DATA_DIR\n", 0},
		{"data-dir: /srv/etcd", "--check --data-dir /srv/etcd\n", 0},
		{"wal-dir: /srv/log\nauto-compaction-mode: ''", "DATA_DIR --wal-dir /srv/log\n", 0},
		{"ETCD_OPTS='--name a --enable-v2'", "would not start: --enable-v2", 1},
		{"ETCD_AUTH_TOKEN=jwt,sign-method=RS256,priv-key=" + file, "would not start: --auth-token", 1},
		{"quota-backend-bytes: 100", "would exceed its quota", 1},
		{"listen-client-urls: https://127.0.0.1:0\nclient-transport-security: {cert-file: " + file + ", key-file: " + file + "}", "would not start: TLS for clients", 1},
	} {
		require.NoError(t, os.WriteFile(file, []byte(row.text), 0o600))
		require.Contains(t, rehearse(t, row.code, snapshot, intact, "--settings", file), row.words)
	}
}
