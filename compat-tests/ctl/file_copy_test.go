package ctl

import (
	"bytes"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

// copyOfTheStore stops the server and copies its member/snap/db, as an operator without a snapshot would. Next to the copy it
// puts another file, as if a second copy were being made.
func (c *Case) copyOfTheStore() (file, beside string) {
	c.Helper()
	c.Server.Stop(c.T)
	content, err := os.ReadFile(filepath.Join(c.Server.DataDir, "member", "snap", "db"))
	require.NoError(c, err)
	file = filepath.Join(c.TempDir(), "copy.db")
	beside = file + ".new"
	for path, content := range map[string][]byte{file: content, beside: []byte("a newer copy")} {
		require.NoError(c, os.WriteFile(path, content, 0o600))
	}
	return file, beside
}

func TestACopyOfTheStoresFileIsRestoredAndServed(t *testing.T) {
	OnBoth(t, func(c *Case) {
		seedEveryBucket(c)
		file, _ := c.copyOfTheStore()
		c.Mask(filepath.Dir(file), "folder")
		c.utl("with a look at the hash it has not", "snapshot", "restore", file, "--data-dir", filepath.Join(c.TempDir(), "none"))
		before, err := os.ReadFile(file)
		require.NoError(c, err)
		served := c.serve(c.restore(file, "--skip-hash-check"))
		served.Put("after", "1")
		if after, err := os.ReadFile(file); err != nil || !bytes.Equal(before, after) {
			c.Errorf("the copy has other bytes now: %v", err)
		}
	})
}

func TestTheHashOfACopyIsSaidAndWhatLiesBesideItStays(t *testing.T) {
	OnBoth(t, func(c *Case) {
		c.Put("a", "1")
		file, beside := c.copyOfTheStore()
		c.utl("hash", "hashkv", file)
		if content, err := os.ReadFile(beside); err != nil || string(content) != "a newer copy" {
			c.Errorf("what lay beside it: %q, %v", content, err)
		}
	})
}
