package ctl

import (
	"encoding/base64"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etched.local/compat-tests/support/harness"
)

// keysTool runs `etchedutl keys` with these connection flags.
type keysTool struct {
	t     *testing.T
	flags []string
}

func keysAt(t *testing.T, endpoint string, flags ...string) keysTool {
	return keysTool{t, append([]string{"--endpoints", endpoint}, flags...)}
}

func keysOf(c *Case, flags ...string) keysTool { return keysAt(c.T, c.Server.URL(), flags...) }

// run returns standard output, followed by standard error.
func (k keysTool) run(args ...string) (string, int) {
	k.t.Helper()
	stdout, stderr, code := execute(k.t, "etchedutl", append(append([]string{"keys"}, args...), k.flags...)...)
	return stdout + stderr, code
}

func (k keysTool) must(args ...string) string {
	k.t.Helper()
	output, code := k.run(args...)
	require.Zero(k.t, code, output)
	return output
}

func (k keysTool) fails(message string, args ...string) string {
	k.t.Helper()
	output, code := k.run(args...)
	require.Positive(k.t, code, output)
	require.Contains(k.t, output, message)
	return output
}

// previewed runs a preview, and returns it with the arguments that apply it.
func (k keysTool) previewed(args ...string) (string, []string) {
	k.t.Helper()
	output := k.must(args...)
	flags := regexp.MustCompile(`add (--apply --shown \S+)\n`).FindStringSubmatch(output)
	require.NotNil(k.t, flags, output)
	return output, append(args[:len(args):len(args)], strings.Fields(flags[1])...)
}

func putLeased(c *Case, key, value string, lease int64) int64 {
	c.Helper()
	return harness.Call(c.Case, c.KV.Put, &pb.PutRequest{Key: []byte(key), Value: []byte(value), Lease: lease}).Header.Revision
}

func deletePrefix(c *Case, prefix string) int64 {
	c.Helper()
	request := &pb.DeleteRangeRequest{Key: []byte(prefix), RangeEnd: []byte(clientv3.GetPrefixRangeEnd(prefix))}
	return harness.Call(c.Case, c.KV.DeleteRange, request).Header.Revision
}

// putSeries writes the keys PREFIX0000000 and up, and returns the last revision.
func putSeries(c *Case, prefix string, count int, value string) (revision int64) {
	c.Helper()
	step := max(1, min(128, 1_000_000/(len(value)+100)))
	for first := 0; first < count; first += step {
		var puts []*pb.RequestOp
		for number := first; number < min(first+step, count); number++ {
			puts = append(puts, harness.OpPut(fmt.Sprintf("%s%07d", prefix, number), value))
		}
		response, err := c.KV.Txn(c.T.Context(), harness.TxnOf(puts...))
		require.NoError(c, err)
		revision = response.Header.Revision
	}
	return revision
}

// contents returns all keys with their values, and the revision.
func contents(c *Case) (map[string]string, int64) {
	c.Helper()
	response := harness.Call(c.Case, c.KV.Range, harness.AllKeys())
	values := map[string]string{}
	for _, kv := range response.Kvs {
		values[string(kv.Key)] = string(kv.Value)
	}
	return values, response.Header.Revision
}

func requireContents(c *Case, expected map[string]string) {
	c.Helper()
	actual, _ := contents(c)
	require.Equal(c, expected, actual)
}

// enableShopUser adds a user who may touch only /shop/, and returns the value for --user.
func enableShopUser(c *Case) string {
	c.Helper()
	for _, line := range []string{"user add root:secret", "user grant-role root root", "user add shop:secret", "role add shop",
		"role grant-permission shop readwrite /shop/ --prefix", "user grant-role shop shop", "auth enable"} {
		c.Must(strings.Fields(line)...)
	}
	return "shop:secret"
}

func TestKeysTranscriptWorksForUserWithOnlyAPrefix(t *testing.T) {
	page, err := os.ReadFile(filepath.Join("..", "..", "docs", "KEYS.md"))
	require.NoError(t, err)
	transcript := "\n"
	for _, block := range regexp.MustCompile("(?s)```console\n(.*?)```").FindAllSubmatch(page, -1) {
		transcript += string(block[1])
	}
	steps := strings.Split(transcript, "\n$ ")[1:]
	require.Len(t, steps, 9)
	onEach(t, func(t *testing.T, c *Case) {
		c.Put("/shop/color", "green")
		c.Put("/shop/size", "7")
		deletePrefix(c, "/shop/")
		c.Put("/shop/size", "8")
		user, folder := enableShopUser(c), t.TempDir()
		for _, program := range []string{"etcdctl", "etchedutl"} {
			require.NoError(t, os.Symlink(harness.Binary(program), filepath.Join(folder, program)))
		}
		for _, step := range steps {
			line, expected, _ := strings.Cut(step, "\n")
			command := exec.Command("sh", "-c", line)
			command.Dir = folder
			command.Env = []string{"PATH=" + folder + ":" + os.Getenv("PATH"), "ETCDCTL_ENDPOINTS=" + c.Server.URL(), "ETCDCTL_USER=" + user}
			require.Equal(t, strings.TrimSpace(expected), strings.TrimSpace(harness.MustRun(t, command)), line)
		}
		keys := keysOf(c, "--user", user)
		require.Contains(t, keys.must("diff", "3", "--prefix", "/shop/"), "0 created, 2 changed, 0 deleted\n")
		for _, args := range [][]string{{"history", "/bank/a"}, {"diff", "3", "--all"}, {"export", "--prefix", "/"}} {
			require.NotContains(t, keys.fails("permission denied", args...), "end: true")
		}
		keysOf(c).fails("add --user", "history", "/shop/size")
	}, olderSources...)
}

func TestKeysHistoryIsCompleteOrSaysWhereItBegins(t *testing.T) {
	onEach(t, func(t *testing.T, c *Case) {
		keys := keysOf(c)
		c.Put("/s/kept", `{"a":1,"b":2}`)
		c.Put("/s/gone", "1")
		c.Delete("/s/gone")
		c.Put("/s/kept", `{"a":1,"b":3}`)
		c.Put("/s/brief", "1")
		c.Delete("/s/brief")
		// No event of the prefix shows that the history has ended.
		c.Put("/t", "1")
		require.Equal(t, "revision 3: created\n    1\nrevision 4: deleted\n2 changes up to revision 8\n", keys.must("history", "/s/gone"))
		require.Equal(t, "0 changes up to revision 8\n", keys.must("history", "/s/never"))
		require.Contains(t, keys.must("history", "--prefix", "/s/", "-w", "json"), `"isComplete":true`)
		require.Equal(t, `created /s/brief, revision 6
deleted /s/gone
changed /s/kept, revision 5
     {
       "a": 1,
    -  "b": 2
    +  "b": 3
     }
1 created, 1 changed, 1 deleted
3 keys differ between revisions 3 and 6
`, keys.must("diff", "3", "6", "--prefix", "/s/"))
		keys.fails("its newest one is 8", "diff", "9", "--all")
		keys.fails("records no times", "diff", "5m ago", "--all")

		compactPhysically(c, 4)
		history := keys.must("history", "--prefix", "/s/")
		require.NotContains(t, history, "/s/gone")
		for _, text := range []string{"revision 2: created /s/kept\n", `+  "b": 3`, "revision 7: deleted /s/brief\n",
			"may be incomplete: it exists from revision 5 on", "--from LOCATION"} {
			require.Contains(t, history, text)
		}
		require.Contains(t, keys.must("history", "/s/gone", "-w", "json"), `"compactRevision":4,"isComplete":false`)
		for _, args := range [][]string{{"diff", "3"}, {"restore", "--revision", "3"}, {"export", "--revision", "3"}} {
			keys.fails("has the revisions from 4 on; a backup", append(args, "--prefix", "/s/")...)
		}
	}, olderSources...)
}

// etcd sends the events of at most 1,000 revisions in one round.
func TestKeysHistoryWaitsForEveryRoundOfAWatch(t *testing.T) {
	onEach(t, func(t *testing.T, c *Case) {
		done := make(chan error)
		for range 1100 {
			go func() {
				_, err := c.KV.Put(t.Context(), &pb.PutRequest{Key: []byte("/s/a")})
				done <- err
			}()
		}
		for range 1100 {
			require.NoError(t, <-done)
		}
		c.Put("/t", "1")
		require.True(t, strings.HasSuffix(keysOf(c).must("history", "/s/a"), "revision 1101: changed\n1100 changes up to revision 1102\n"))
	}, olderSources...)
}

func TestKeysReadsSnapshotsAndBackups(t *testing.T) {
	onEach(t, func(t *testing.T, c *Case) {
		keys, b, snapshot := keysOf(c), inFolder(t), filepath.Join(t.TempDir(), "snapshot.db")
		running := b.started(t, c.Server.URL())
		c.Put("/shop/a", "1")
		b.stores(t, c.Put("/shop/a", "2").Header.Revision)
		moment := time.Now().UTC().Format(time.RFC3339Nano)
		compactPhysically(c, 3)
		c.Put("/other", "1")
		c.Must("snapshot", "save", snapshot)
		last := c.Delete("/shop/a").Header.Revision
		b.stores(t, last)
		stop(t, running)
		compactPhysically(c, last)

		require.Regexp(t, "^revision 3: changed /shop/a\n    2\n1 change up to revision 4\n.*it exists from revision 4 on",
			keys.must("history", "--prefix", "/shop/", "--snapshot-file", snapshot))
		require.Contains(t, keys.must("diff", "3", "--all", "--snapshot-file", snapshot), "created /other, revision 4\n1 created")
		keys.fails("the snapshot has the revisions from 3 on", "diff", "2", "--all", "--snapshot-file", snapshot)
		require.Equal(t, "revision 2, TIME: created /shop/a\n    1\nrevision 3, TIME: changed /shop/a\n    -1\n    +2\n"+
			"revision 5, TIME: deleted /shop/a\n3 changes up to revision 5\n",
			aTime.ReplaceAllString(keys.must("history", "--prefix", "/shop/", "--from", b.place), "TIME"))
		require.Contains(t, keys.must("diff", moment, "--prefix", "/shop/", "--from", b.place), "deleted /shop/a, revision 5 at 2")
		require.Contains(t, keys.must("export", "--prefix", "/shop/", "--from", b.place, "--revision", "2"), `/shop/a: "1"`)
		keysOf(sourceOf(t, harness.Etched, "--initial-cluster-token", "other")).
			fails("the backup belongs to cluster", "restore", "--all", "--from", b.place)

		shop := keysOf(c, "--user", enableShopUser(c))
		require.Contains(t, shop.must("restore", "--prefix", "/shop/", "--snapshot-file", snapshot, "--apply"), "created 1,")
		require.Contains(t, shop.must("restore", "--prefix", "/shop/", "--from", b.place, "--at", moment), "the cluster matches revision 3")
		require.NoError(t, os.Truncate(snapshot, 8192))
		shop.fails("incomplete or damaged", "restore", "--prefix", "/shop/", "--snapshot-file", snapshot, "--delete")
	})
}

func TestKeysMasksSecretsExceptInAnExportAndEscapesControlCharacters(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	c := sourceOf(t, harness.Etched)
	keys := keysOf(c)
	var hidden []string
	for _, password := range []string{"hidden1", "hidden2"} {
		value := `{"apiVersion":"v1","kind":"Secret","data":{"password":"` + password + `"}}`
		harness.Call(c.Case, c.KV.Txn, harness.TxnOf(harness.OpPut("/secret", value),
			harness.OpPut(oddName, oddName+password[6:]), harness.OpPut("odd\u202e", "odd\r\u202e"+password[6:])))
		hidden = append(hidden, password, regexp.QuoteMeta(base64.StdEncoding.EncodeToString([]byte(value))))
	}
	secret := strings.Join(hidden, "|")
	file := filepath.Join(t.TempDir(), "keys.yaml")
	keys.must("export", "--all", "--revision", "2", "--output", file)
	for _, args := range [][]string{{"history", "--all"}, {"diff", "2", "--all"}, {"restore", "--revision", "2", "--all", "--overwrite"},
		{"import", file, "--overwrite"}} {
		requirePlain(t, keys.must(args...))
		for _, format := range []string{"simple", "json"} {
			require.NotRegexp(t, secret, keys.must(append(args, "-w", format)...), args)
			require.Regexp(t, secret, keys.must(append(args, "-w", format, "--show-secrets")...), args)
		}
	}
	requirePlain(t, keys.must("import", file))
	exported := keys.must("export", "--all")
	requirePlain(t, exported)
	require.Contains(t, exported, "hidden2")
}

func TestKeysShowsProgressOnATerminal(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	c, isSeen := sourceOf(t, harness.Etched), make(chan struct{})
	slow := harness.InterceptCalls(t, c.Server, func(method string) error {
		if method == txnMethod {
			select {
			case <-isSeen:
			case <-t.Context().Done():
			}
		}
		return nil
	})
	command := exec.Command("script", "--quiet", "--return", "--command", `"$TOOL" keys import "$FILE" --apply --endpoints `+slow, os.DevNull)
	command.Env = []string{"TOOL=" + harness.Binary("etchedutl"), "FILE=" + textFile(t, "prefix: a\nkeys:\n  a: 1\nend: true\n")}
	running := follow(t, command)
	harness.Eventually(t, "a progress bar", func() bool { return strings.Contains(running.stdout.String(), " s, writing") })
	close(isSeen)
	running.wait()
	require.Contains(t, running.stdout.String(), "\x1b[Kcreated 1,", "the bar is erased")
}

func TestKeysRejectsAmbiguousArguments(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	keys := keysOf(sourceOf(t, harness.Etched))
	for message, line := range map[string]string{
		"--prefix is empty":          "restore --revision 1 --prefix=",
		"--from is empty":            "history a --from=",
		"--shown is empty":           "import file --apply --shown=",
		"the preview printed":        "import file --apply --shown 1",
		"--shown needs --apply":      "import file --shown 1",
		"in exactly one way":         "export",
		"exactly one way":            "history a --prefix b",
		"--prefix can have only one": "export --prefix a --prefix b",
		"takes only flags":           "restore /shop/ --revision 1",
		"add --revision":             "restore --all",
		"cannot be used together":    "export --all --from a --snapshot-file b",
		"--identity needs --from":    "export --all --identity a",
		"it is not a regular file":   "export --all --output " + t.TempDir(),
	} {
		keys.fails(message, strings.Fields(line)...)
	}
	toolFailsWith(t, `unknown command "improt"`, "keys", "improt")
}
