package ctl

import (
	"fmt"
	"os/exec"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etched.local/compat-tests/support/harness"
)

// The way in from each release of etcd and the way back, on one directory. With `-v` the hashes are printed.

// behind is how many entries a look at a directory finds in the log behind the database.
var behind = regexp.MustCompile(`(\d+) later entries in the write-ahead log`)

func TestEveryReleasesDirectoryKeepsItsHashOnTheWayInAndBack(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	for _, kind := range append(slices.Clone(older), harness.Etcd) {
		for name, end := range map[string]func(*harness.Server, *testing.T){
			"stopped": func(s *harness.Server, t *testing.T) { s.Stop(t) },
			"killed":  func(s *harness.Server, _ *testing.T) { s.Kill() },
		} {
			t.Run(string(kind)+" "+name, func(t *testing.T) {
				t.Parallel()
				needs(t, kind)
				from := sourceOf(t, kind, "--backend-batch-interval", "1h", "--backend-batch-limit", "100000")
				release := writeLate(t, from)
				end(from.Server, t)
				data := from.Server.DataDir
				entries := entriesBehind(t, data)
				if (entries > 0) != (name == "killed") {
					t.Errorf("%s, it left %d entries to its log", name, entries)
				}
				before, hash := told(t, kind, copied(t, data))
				there, hashThere := told(t, harness.Etched, data)
				back, hashBack := told(t, harness.Etcd, goBack(t, data))
				t.Logf("| %s, %s | %d | %d | %d | %d |", release, name, entries, hash, hashThere, hashBack)
				if hash != hashThere || hash != hashBack {
					t.Error("these are not one hash")
				}
				compare(t, before, there)
				compare(t, back, there)
			})
		}
	}
}

// writeLate fills an etcd that seldom writes its database, so that the last keys stand in its log alone, and gives its release.
func writeLate(t *testing.T, from *Case) string {
	t.Helper()
	fill(from)
	from.Must("alarm", "disarm")
	// Releases differ in what they keep of a key that was deleted at the very revision of a compaction, not in its hash.
	deleted := from.Delete("apple").Header.Revision
	if _, err := from.KV.Compact(t.Context(), &pb.CompactionRequest{Revision: deleted, Physical: true}); err != nil {
		t.Fatal(err)
	}
	release := settled(t, from)
	for i := range 100 {
		from.Put(fmt.Sprint("late", i%20), "value")
	}
	return release
}

// settled is an etcd's release, when it has looked after its schema: since 3.6 that writes the database, some seconds after
// the start.
func settled(t *testing.T, from *Case) string {
	t.Helper()
	var status *pb.StatusResponse
	harness.Eventually(t, "the storage version is the server's", func() bool {
		var err error
		if status, err = from.Maintenance.Status(t.Context(), &pb.StatusRequest{}); err != nil {
			t.Fatal(err)
		}
		// Release 3.5 does not tell one.
		return (status.StorageVersion != "" || status.Version < "3.6") &&
			strings.HasPrefix(status.Version, strings.TrimSuffix(status.StorageVersion, "0"))
	})
	return status.Version
}

// told is what a server says of a directory's content and its history, and the hash of all keys and revisions.
func told(t *testing.T, kind harness.Kind, data string) ([]string, uint32) {
	t.Helper()
	server := harness.Start(t, kind, "--data-dir", data)
	defer server.Stop(t)
	lines, about, ctx := content(t, server)
	answer, err := about.HashKV(ctx, &pb.HashKVRequest{})
	require.NoError(t, err)
	// Release 3.5 does not say that root may do everything, only does as if.
	lines = slices.DeleteFunc(lines, func(line string) bool { return strings.HasPrefix(line, "role root ") })
	return append(lines, history(t, server)...), answer.Hash
}

func entriesBehind(t *testing.T, data string) int {
	t.Helper()
	output, err := exec.Command(harness.Binary("etchedutl"), "migrate", "--check", "--data-dir", data).CombinedOutput()
	found := behind.FindSubmatch(output)
	if err != nil || found == nil {
		t.Fatalf("%v\n%s", err, output)
	}
	entries, err := strconv.Atoi(string(found[1]))
	require.NoError(t, err)
	return entries
}
