package ctl

import (
	"encoding/json"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	bolt "go.etcd.io/bbolt"

	"etched.local/compat-tests/support/harness"
)

// oddName clears the terminal in two ways, begins a line, and reverses the direction of the text.
const oddName = "odd\x1b[2J\u009b2J\r\nforged\u202e"

// requirePlain expects an output that shows oddName in an escaped form.
func requirePlain(t *testing.T, output string) {
	t.Helper()
	require.Contains(t, output, "odd")
	require.NotRegexp(t, "[\x1b\u009b\r\u202e]|\nforged", output)
}

func TestToolOutputEscapesNamesFromDataDir(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	src, snapshot := source(t, "--name", oddName, "--initial-cluster", oddName+"="+harness.AdvertisedPeer), filepath.Join(t.TempDir(), "snapshot")
	src.Put("a", "1")
	src.Must("snapshot", "save", snapshot)
	src.Server.Stop(t)
	parent := t.TempDir()
	data := filepath.Join(parent, oddName)
	require.NoError(t, os.Rename(copied(t, src.Server.DataDir), data))

	requirePlain(t, etchedutlOutput(t, "recover", src.Server.DataDir))
	encoded := etchedutlOutput(t, "recover", src.Server.DataDir, "-w", "json")
	requirePlain(t, encoded)
	var report struct{ Directories []struct{ Name string } }
	require.NoError(t, json.Unmarshal([]byte(encoded), &report))
	require.Equal(t, oddName, report.Directories[0].Name, "JSON keeps the value")

	fails := func(command ...string) {
		t.Helper()
		stdout, stderr, code := execute(t, "etchedutl", command...)
		require.Equal(t, 1, code, command)
		requirePlain(t, stdout+stderr)
	}
	fails("migrate", "--check", "--data-dir", parent)
	database, err := bolt.Open(filepath.Join(src.Server.DataDir, "member/snap/db"), 0o600, nil)
	require.NoError(t, err)
	require.NoError(t, database.Update(func(tx *bolt.Tx) error {
		return tx.Bucket([]byte("meta")).Put([]byte("storageVersion"), []byte(oddName))
	}))
	require.NoError(t, database.Close())
	fails("migrate", "--check", "--data-dir", src.Server.DataDir)
	fails("migrate", "--rehearse", snapshot, "--data-dir", src.Server.DataDir)
}

func TestBackupOutputEscapesKeysAndValues(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	src, backup := source(t), inFolder(t)
	backup.run(t, src.Server.URL())
	backup.stores(t, src.Put("a", "1").Header.Revision)
	src.Put(oddName, "1")
	src.Put("odd\u202e", "1")
	backup.stores(t, src.Put("a", "odd\u202e").Header.Revision)
	requirePlain(t, backup.must(t, "diff", "2"))
	requirePlain(t, backup.must(t, "history", "a"))
	requirePlain(t, backup.must(t, "restore", "--revision", "2", "--prefix", "odd", "--endpoints", src.Server.URL()))
}
