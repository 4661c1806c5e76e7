package ctl

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"sigs.k8s.io/yaml"

	"etched.local/compat-tests/support/harness"
)

const (
	txnMethod   = "/etcdserverpb.KV/Txn"
	rangeMethod = "/etcdserverpb.KV/Range"
)

func textFile(t *testing.T, text string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "keys.yaml")
	require.NoError(t, os.WriteFile(path, []byte(text), 0o644))
	return path
}

func TestKeysRestoreOverwritesAndDeletesOnlyWithTheirFlags(t *testing.T) {
	onEach(t, func(t *testing.T, c *Case) {
		keys := keysOf(c)
		c.Put("/s/changed", "old")
		restore := []string{"restore", "--prefix", "/s/", "--revision", fmt.Sprint(putSeries(c, "/s/n", 30, "1"))}
		original, _ := contents(c)
		deletePrefix(c, "/s/n")
		c.Put("/s/changed", "new")
		c.Put("/s/hotfix", "1")
		before := c.Put("/t", "1").Header.Revision
		all := append(restore[:5:5], "--overwrite", "--delete")
		require.Contains(t, keys.must(all...), "30 to create, 1 to overwrite, 1 to delete\nto delete: /s/hotfix\nThis takes one transaction")
		keys.fails("overwriting and deleting need a preview", append(all, "--apply")...)
		_, revision := contents(c)
		require.Equal(t, before, revision)

		expected := maps.Clone(original)
		maps.Copy(expected, map[string]string{"/s/changed": "new", "/s/hotfix": "1", "/t": "1"})
		require.Contains(t, keys.must(append(restore, "--apply")...), "created 30, overwrote 0, deleted 0")
		requireContents(c, expected)
		_, revision = contents(c)
		require.Equal(t, before+1, revision, "one transaction")
		keys.must(append(restore, "--overwrite", "--apply", "--shown", "now")...)
		expected["/s/changed"] = "old"
		requireContents(c, expected)
		_, apply := keys.previewed(append(restore, "--delete")...)
		keys.must(apply...)
		delete(expected, "/s/hotfix")
		requireContents(c, expected)
	})
}

func TestKeysNeverOverwritesAChangeAfterThePreview(t *testing.T) {
	onEach(t, func(t *testing.T, c *Case) {
		keys, large := keysOf(c), strings.Repeat("x", 1_500_000)
		c.Put("/s/create", "old")
		restore := []string{"restore", "--prefix", "/s/", "--overwrite", "--delete", "--revision",
			fmt.Sprint(c.Put("/s/overwrite", "old").Header.Revision)}
		for name, change := range map[string]func() error{
			"/s/create":    putter(c, "/s/create", "racer"),
			"/s/delete":    putter(c, "/s/delete", "new"),
			"/s/overwrite": func() error { c.Delete("/s/overwrite"); return nil },
		} {
			for _, isDuringApply := range []bool{false, true} {
				c.Delete("/s/create")
				c.Put("/s/overwrite", "new")
				c.Put("/s/delete", "new")
				_, apply := keys.previewed(restore...)
				_, previewed := contents(c)
				racing := keys
				if isDuringApply {
					racing = keysBeforeFirstTxn(c, change)
				} else {
					require.NoError(t, change())
				}
				racing.fails(fmt.Sprintf("key %q was changed after revision %d", name, previewed), apply...)
				_, revision := contents(c)
				require.Equal(t, previewed+1, revision, "only the other client has written")
			}
		}

		restore = []string{"restore", "--only-key", "/large", "--revision", fmt.Sprint(c.Put("/large", large).Header.Revision), "--apply"}
		c.Delete("/large")
		keysBeforeFirstTxn(c, putter(c, "/large", "racer")).fails("was changed after revision", restore...)
		require.Equal(t, "racer", storedValue(c, "/large"))
		c.Delete("/large")
		keys.must(restore...)
		require.Len(t, storedValue(c, "/large"), len(large))
	})
}

func putter(c *Case, key, value string) func() error {
	return func() error {
		_, err := c.KV.Put(c.T.Context(), &pb.PutRequest{Key: []byte(key), Value: []byte(value)})
		return err
	}
}

// keysBeforeFirstTxn makes a change after the tool has read the cluster, and before it writes.
func keysBeforeFirstTxn(c *Case, change func() error) keysTool {
	once := sync.OnceValue(change)
	return keysAt(c.T, harness.InterceptCalls(c.T, c.Server, func(method string) error {
		if method == txnMethod {
			return once()
		}
		return nil
	}))
}

func TestKeysImportWritesOnlyWhatWasPreviewed(t *testing.T) {
	onEach(t, func(t *testing.T, c *Case) {
		keys, file := keysOf(c), textFile(t, "prefix: /s/\nkeys:\n  /s/a: 2\nend: true\n")
		c.Put("/s/a", "1")
		_, apply := keys.previewed("import", file, "--overwrite", "--delete")
		c.Put("/s/later", "1")
		edited := append([]string{"import", textFile(t, "prefix: /s/\nkeys:\n  /s/a: 3\nend: true\n")}, apply[2:]...)
		keys.fails("these are not the previewed changes", edited...)
		keys.must(apply...)
		requireContents(c, map[string]string{"/s/a": "2", "/s/later": "1"})
		compactPhysically(c, 4)
		keys.fails("has compacted revision 2", apply...)
	})
}

func TestKeysLargeChangeIsAnnouncedAndCanBeRepeated(t *testing.T) {
	onEach(t, func(t *testing.T, c *Case) {
		keys := keysOf(c)
		restore := []string{"restore", "--prefix", "/s/", "--overwrite", "--revision", fmt.Sprint(putSeries(c, "/s/", 1200, "old"))}
		expected, _ := contents(c)
		putSeries(c, "/s/", 1200, "new")
		preview, apply := keys.previewed(restore...)
		require.Contains(t, preview, "This takes 10 transactions, so it is not atomic.")
		var transactions atomic.Int32
		interrupted := keysAt(t, harness.InterceptCalls(t, c.Server, func(method string) error {
			if method == txnMethod && transactions.Add(1) > 2 {
				return status.Error(codes.Unavailable, "interrupted")
			}
			return nil
		}))
		interrupted.fails("confirmed 256 keys, and may have written more: repeat the same command", apply...)
		output := keys.must(apply...)
		require.Contains(t, output, "already written since the preview: 256 keys")
		require.Contains(t, output, "created 0, overwrote 944, deleted 0")
		requireContents(c, expected)
		require.Contains(t, keys.must(apply...), "no previewed change remains")
	})
}

func TestKeysNeitherSplitsAnAtomicChangeNorDropsAGuard(t *testing.T) {
	harness.EachKind(t, []harness.Kind{harness.Etcd, harness.Etched}, func(t *testing.T, kind harness.Kind) {
		c := sourceOf(t, kind, "--max-request-bytes", "20000", "--max-txn-ops", "4")
		keys := keysOf(c)
		c.Put("/large", strings.Repeat("x", 19970))
		for number := range 6 {
			c.Put(fmt.Sprint("/small", number), "1")
		}
		restore := []string{"restore", "--revision", fmt.Sprint(deletePrefix(c, "/") - 1), "--apply", "--prefix"}
		keys.fails("is too large for a transaction", append(restore, "/large")...)
		keys.fails("pass its limits in --max-txn-ops", append(restore, "/small")...)
		requireContents(c, map[string]string{})
		require.Regexp(t, "takes 2 transactions.*\ncreated 6,", keys.must(append(restore, "/small", "--max-txn-ops", "4")...))
	})
}

func TestKeysSparesLocksAndLeasesByDefault(t *testing.T) {
	onEach(t, func(t *testing.T, c *Case) {
		keys, file := keysOf(c), filepath.Join(t.TempDir(), "keys.yaml")
		alive, ended, later := c.Grant(0xa1, 600), c.Grant(0xb2, 600), c.Grant(0xc3, 600)
		for key, lease := range map[string]int64{"/s/alive": alive, "/s/dead": ended, "/s/job/a1": alive, "/s/leader": alive} {
			putLeased(c, key, "old", lease)
		}
		putLeased(c, "/s/token", "", alive)
		restore := []string{"restore", "--prefix", "/s/", "--revision", fmt.Sprint(putLeased(c, "/s/plain", "old", 0))}
		exported := keys.must("export", "--prefix", "/s/")
		require.Contains(t, exported, "keys:\n  /s/plain: \"old\"\nend: true\n")
		require.Contains(t, exported, "skipped 5 keys with a lease")
		keys.must("export", "--prefix", "/s/", "--include-leased", "--output", file)
		harness.Call(c.Case, c.Lease.LeaseRevoke, &pb.LeaseRevokeRequest{ID: ended})
		everything := []string{"--overwrite", "--delete", "--apply", "--shown", "now"}
		for _, command := range [][]string{restore, {"import", file}} {
			deletePrefix(c, "/s/")
			for _, key := range []string{"/s/job/c3", "/s/leader", "/s/service"} {
				putLeased(c, key, "new", later)
			}
			output := keys.must(append(command, everything...)...)
			for _, text := range []string{"skipped 4 keys (looks like a lock)", "skip /s/dead (its lease has ended)", "skip /s/service (has a lease"} {
				require.Contains(t, output, text)
			}
			requireContents(c, map[string]string{"/s/alive": "old", "/s/plain": "old", "/s/job/c3": "new", "/s/leader": "new", "/s/service": "new"})
			require.Equal(t, alive, harness.Call(c.Case, c.KV.Range, &pb.RangeRequest{Key: []byte("/s/alive")}).Kvs[0].Lease)
		}
		keys.must(append(append(restore, everything...), "--grant-leases", "--include-leased", "--allow-lock")...)
		requireContents(c, map[string]string{"/s/alive": "old", "/s/dead": "old", "/s/job/a1": "old", "/s/leader": "old", "/s/plain": "old",
			"/s/token": ""})
		require.Len(t, harness.Call(c.Case, c.Lease.LeaseTimeToLive, &pb.LeaseTimeToLiveRequest{ID: ended, Keys: true}).Keys, 1)
	}, olderSources...)
}

// generatedText joins parts that mean something in YAML, or that are not UTF-8.
func generatedText(random *rand.Rand, isUTF8 bool) (text string) {
	parts := []string{"\n", "\n", " ", "\t", "\r\n", "a", "word", "\"", "'", "\\", ": ", " #", "- ", "---", "|", "{", "null", "007", "é", "\u0085",
		"\u00a0", "\u2028", "\ufeff", "😀", "\x1b", "\x00", "\xff", "\xc3"}
	if isUTF8 {
		parts = parts[:len(parts)-2]
	}
	for range random.IntN(8) {
		text += parts[random.IntN(len(parts))]
	}
	if random.IntN(50) == 0 {
		return strings.Repeat(text, 200)
	}
	return text
}

func TestKeysExportAndImportPreserveGeneratedBytes(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	from, to := sourceOf(t, harness.Etcd), sourceOf(t, harness.Etched)
	random := rand.New(rand.NewPCG(harness.Seed(t), 0))
	texts := map[string]string{}
	for batch := range 6 {
		var puts []*pb.RequestOp
		for number := range 100 {
			key, value := fmt.Sprint(batch%2, generatedText(random, batch%2 == 1), batch, number), generatedText(random, batch%2 == 1)
			puts = append(puts, harness.OpPut(key, value))
			if batch%2 == 1 {
				texts[key] = value
			}
		}
		harness.Call(from.Case, from.KV.Txn, harness.TxnOf(puts...))
	}
	// The export replaces a file that others can read.
	file := textFile(t, "")
	keysOf(from).must("export", "--all", "--output", file)
	info, err := os.Stat(file)
	require.NoError(t, err)
	require.Equal(t, os.FileMode(0o600), info.Mode())
	entries, err := os.ReadDir(filepath.Dir(file))
	require.NoError(t, err)
	require.Len(t, entries, 1)
	keysOf(to).must("import", file, "--apply")
	expected, _ := contents(from)
	requireContents(to, expected)

	first, err := os.ReadFile(file)
	require.NoError(t, err)
	second, _, _ := execute(t, "etchedutl", "keys", "export", "--all", "--endpoints", to.Server.URL())
	require.Equal(t, string(first), second)
	textOnly, _, _ := execute(t, "etchedutl", "keys", "export", "--prefix", "1", "--endpoints", to.Server.URL())
	var parsed struct{ Keys map[string]string }
	require.NoError(t, yaml.Unmarshal([]byte(textOnly), &parsed))
	require.Equal(t, texts, parsed.Keys, "another YAML library reads the same texts")
}

func TestKeysExportHasOneRevisionOrLeavesTheFileAlone(t *testing.T) {
	onEach(t, func(t *testing.T, c *Case) {
		putSeries(c, "/s/", 300, "old")
		var reads atomic.Int32
		var compacts atomic.Bool
		keys := keysAt(t, harness.InterceptCalls(t, c.Server, func(method string) error {
			// The first two reads get the revision and the count, and the third one is the first page.
			if method == rangeMethod && reads.Add(1) == 4 {
				response, err := c.KV.Put(t.Context(), &pb.PutRequest{Key: []byte("/s/0000299"), Value: []byte("new")})
				if assert.NoError(t, err) && compacts.Load() {
					_, err = c.KV.Compact(t.Context(), &pb.CompactionRequest{Revision: response.Header.Revision})
				}
				return err
			}
			return nil
		}))
		require.Equal(t, 300, strings.Count(keys.must("export", "--prefix", "/s/"), `"old"`))
		require.Equal(t, "new", storedValue(c, "/s/0000299"))
		reads.Store(0)
		compacts.Store(true)
		file := textFile(t, "earlier")
		keys.fails("has compacted this revision", "export", "--prefix", "/s/", "--output", file)
		text, err := os.ReadFile(file)
		require.NoError(t, err)
		require.Equal(t, "earlier", string(text))
		require.Len(t, files(filepath.Dir(file)), 1)
	})
}

func TestKeysImportOfADamagedFileWritesNothing(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	c := sourceOf(t, harness.Etched)
	keys, start := keysOf(c), "prefix: /s/\nkeys:\n"
	c.Put("/s/kept", "1")
	many := start
	for number := range 300 {
		many += fmt.Sprintf("  /s/%d: 1\n", number)
	}
	everything := []string{"--overwrite", "--delete", "--apply", "--shown", "now"}
	for text, message := range map[string]string{
		"":                               "line 1: the file is empty",
		many:                             "line 302: the file does not end with",
		many + "  /s/7: 2\nend: true\n":  `line 303: the key "/s/7" is already in line 10`,
		many + "  /t/a: 2\nend: true\n":  "line 303: the key \"/t/a\" lacks the prefix",
		many + "  /s/a: \"\nend: true\n": "invalid YAML",
		start + "end: true\n":            "would remove the whole prefix",
	} {
		keys.fails(message, append([]string{"import", textFile(t, text)}, everything...)...)
	}
	requireContents(c, map[string]string{"/s/kept": "1"})
	windows := textFile(t, "\ufeff"+strings.ReplaceAll(start+"  /s/b/1: |\n    x\n    y\n  /s/a: 007\nend: true", "\n", "\r\n"))
	keys.fails("must begin with the file's prefix", "import", windows, "--prefix", "/")
	keys.must(append([]string{"import", windows, "--prefix", "/s/b/"}, everything...)...)
	requireContents(c, map[string]string{"/s/kept": "1", "/s/b/1": "x\ny\n"})
	keys.must(append([]string{"import", windows}, everything...)...)
	requireContents(c, map[string]string{"/s/a": "007", "/s/b/1": "x\ny\n"})
}

func TestKeysRepeatsAFailedReadAndARequestWithAnExpiredToken(t *testing.T) {
	onEach(t, func(t *testing.T, c *Case) {
		// The first page of these keys exceeds the limit for a response.
		last := putSeries(c, "/shop/", 9, strings.Repeat("x", 1<<20))
		deletePrefix(c, "/shop/0000008")
		var reads, writes atomic.Int32
		unreliable := harness.InterceptCalls(t, c.Server, func(method string) error {
			switch {
			case method == rangeMethod && reads.Add(1) == 4:
				return status.Error(codes.Unavailable, "lost")
			case method == txnMethod && writes.Add(1) == 1:
				return status.Error(codes.Unauthenticated, "etcdserver: invalid auth token")
			}
			return nil
		})
		user := enableShopUser(c)
		require.Contains(t, keysAt(t, unreliable, "--user", user).must("restore", "--only-key", "/shop/0000008", "--revision", fmt.Sprint(last), "--apply"),
			"created 1,")
		require.Contains(t, keysOf(c, "--user", user).must("diff", "1", "--prefix", "/shop/"), "9 created")
	})
}

func TestBackupRestoreWithoutAGuardReportsTheWriteThatItReplaced(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	c, b := sourceOf(t, harness.Etched, "--max-request-bytes", "20000"), inFolder(t)
	c.Put("/large", strings.Repeat("x", 19970))
	compactPhysically(c, c.Put("/other", "1").Header.Revision)
	stop(t, b.started(t, c.Server.URL()))
	require.Contains(t, b.must(t, "history", "/large"), "revisions 1 to 2 are not in the backup")
	require.Contains(t, keysOf(c).must("history", "/other", "--from", b.place), "This history may be incomplete")
	c.Delete("/large")
	racing := harness.InterceptCalls(t, c.Server, func(method string) error {
		if method == "/etcdserverpb.KV/Put" {
			return putter(c, "/large", "racer")()
		}
		return nil
	})
	toolFailsWith(t, "replaced a concurrent write, which revision 5 still has", "backup", "restore", "--from", b.place,
		"--only-key", "/large", "--endpoints", racing, "--apply", "--allow-large-values")
}
