package disks

import (
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestMain is also what main is for a server whose syncs are watched.
func TestMain(m *testing.M) {
	BecomeIfAsked()
	os.Exit(m.Run())
}

func TestASyncOfAnotherProgramFailsWhenItsDiskSaysSo(t *testing.T) {
	program, err := exec.LookPath("sync")
	if err != nil {
		t.Fatal("coreutils' sync is what syncs here: ", err)
	}
	file := filepath.Join(t.TempDir(), "file")
	require.NoError(t, os.WriteFile(file, []byte("x"), 0o600))
	d := New()
	for _, how := range []Syncs{{}, {Failed: syscall.EIO}, {}} {
		d.Set(how)
		command := exec.Command(program, file)
		require.NoError(t, d.Start(command))
		if err := command.Wait(); (err == nil) != (how.Failed == 0) {
			t.Errorf("a disk with %+v: %v", how, err)
		}
	}
}

func TestTheLogAndTheStoreCanFailEachAlone(t *testing.T) {
	folder := t.TempDir()
	paths := map[Files]string{Log: filepath.Join(folder, "wal", "0.wal"), Store: filepath.Join(folder, "snap", "db")}
	d := New()
	for files, path := range paths {
		require.NoError(t, os.Mkdir(filepath.Dir(path), 0o700))
		require.NoError(t, os.WriteFile(path, []byte("x"), 0o600))
		for failing := range paths {
			d.Set(Syncs{Of: failing, Failed: syscall.EIO})
			command := exec.Command("sync", path)
			require.NoError(t, d.Start(command))
			require.Equal(t, files == failing, command.Wait() != nil, "a sync of the %s while the %s fails", files, failing)
		}
	}
}
