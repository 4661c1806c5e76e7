package ctl

import (
	_ "embed"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etched.local/compat-tests/support/harness"
)

// Data directories on an imitated SMB share, and faults while a store is replaced.

//go:embed testdata/smb.c
var smbSource string

// smbShare returns the variable that puts a program's files on the share.
func smbShare(t *testing.T) string {
	t.Helper()
	harness.NeedsEtched(t)
	t.Parallel()
	return harness.Preload(t, smbSource)
}

func etchedutlOnShare(t *testing.T, share string, args ...string) {
	t.Helper()
	command := exec.CommandContext(t.Context(), harness.Binary("etchedutl"), args...)
	command.Env = append(os.Environ(), share)
	harness.MustRun(t, command)
}

func requireKey(t *testing.T, server *harness.Server, key string) {
	t.Helper()
	c := caseOn(t, server)
	require.Len(t, harness.Call(c.Case, c.KV.Range, &pb.RangeRequest{Key: []byte(key)}).Kvs, 1, key)
}

// restoredDirectory has the key "a" only in its store, so the log cannot replace a lost store.
func restoredDirectory(t *testing.T, env string) string {
	t.Helper()
	source := sourceOf(t, harness.Etcd)
	source.Put("a", "1")
	file := filepath.Join(t.TempDir(), "snapshot")
	source.Must("snapshot", "save", file)
	source.Server.Kill()
	data := filepath.Join(t.TempDir(), "data")
	etchedutlOnShare(t, env, "snapshot", "restore", file, "--data-dir", data,
		"--initial-cluster", "default="+harness.AdvertisedPeer, "--initial-advertise-peer-urls", harness.AdvertisedPeer)
	return data
}

func TestRestoreAndDefragWorkOnSMBShare(t *testing.T) {
	share := smbShare(t)
	data := restoredDirectory(t, share)
	etchedutlOnShare(t, share, "defrag", "--data-dir", data)
	server := harness.StartIn(t, harness.Etched, []string{share}, "--data-dir", data)
	c := caseOn(t, server)
	for range 2 {
		harness.Call(c.Case, c.Maintenance.Defragment, &pb.DefragmentRequest{})
	}
	server.Stop(t)
	server.Restart(t)
	requireKey(t, server, "a")
}

func TestCopyAndConversionWorkOnSMBShare(t *testing.T) {
	share := smbShare(t)
	source := sourceOf(t, harness.Etcd)
	source.Put("a", "1")
	source.Server.Stop(t)
	data := source.Server.DataDir
	for _, hasLinkedLog := range []bool{false, true} {
		server := harness.StartIn(t, harness.Etched, []string{share}, "--data-dir", data)
		requireKey(t, server, "a")
		server.Stop(t)
		if hasLinkedLog {
			elsewhere := filepath.Join(t.TempDir(), "wal")
			require.NoError(t, os.Rename(data+"/member/wal", elsewhere))
			require.NoError(t, os.Symlink(elsewhere, data+"/member/wal"))
		}
		etchedutlOnShare(t, share, "migrate", "--to", "etcd", "--in-place", "--data-dir", data)
	}
	source.Server.Restart(t)
	requireKey(t, source.Server, "a")
	copied := filepath.Join(t.TempDir(), "data")
	etchedutlOnShare(t, share, "migrate", "--from", source.Server.Client, "--data-dir", copied,
		"--initial-advertise-peer-urls", harness.AdvertisedPeer)
	requireKey(t, harness.Start(t, harness.Etched, "--data-dir", copied), "a")
}

func TestMemberOnSMBShareInstallsSnapshot(t *testing.T) {
	share := smbShare(t)
	kinds := []harness.Kind{harness.Etcd, harness.Etcd, harness.Etched}
	members := harness.StartCluster(t, kinds, harness.StableLeader, "--snapshot-count=10", "--snapshot-catchup-entries=1").Members
	lagging := members[2]
	lagging.Stop(t)
	c := caseOn(t, members[0])
	// etcd shortens its log in memory after each 100 entries.
	for range 120 {
		c.Put("a", "1")
	}
	lagging.SetEnv(share)
	lagging.Restart(t)
	harness.Eventually(t, "a snapshot", func() bool { return strings.Contains(lagging.Log(), "received and saved database snapshot") })
	harness.Eventually(t, "the key", func() bool {
		response, err := caseOn(t, lagging).KV.Range(c.Context(), &pb.RangeRequest{Key: []byte("a"), Serializable: true})
		return err == nil && len(response.Kvs) == 1
	})
	caseOn(t, lagging).Put("a", "2")
	require.NotContains(t, lagging.Log(), "refusing writes")
}

func TestStoreSurvivesFaultAtEachReplacementStep(t *testing.T) {
	share := smbShare(t)
	data := restoredDirectory(t, share)
	server := harness.StartIn(t, harness.Etched, []string{share}, "--data-dir", data)
	for _, mode := range []string{"once", "from", "kill"} {
		for step := range 4 {
			fault := fmt.Sprintf("FAULT=%s:%d", mode, step)
			server.Kill()
			server.SetEnv(fault)
			server.Restart(t)
			c := caseOn(t, server)
			c.Put(fault, "1")
			// The call fails, unless only the removal of the old file does.
			_, _ = c.Maintenance.Defragment(c.Context(), &pb.DefragmentRequest{})
			c.Eventually(fault, func() bool { return strings.Contains(server.Log(), "the step fails") })
			server.Kill()
			if mode == "kill" && step == 1 {
				require.NoFileExists(t, data+"/member/snap/db")
				etchedutlOnShare(t, share, "recover", data)
				etchedutlOnShare(t, share, "migrate", "--to", "etcd", "--data-dir", data, "--out-dir", t.TempDir())
			}
			server.SetEnv("FAULT=")
			server.Restart(t)
			requireKey(t, server, "a")
			requireKey(t, server, fault)
			require.NoFileExists(t, data+"/member/snap/db.replaced")
		}
	}
}
