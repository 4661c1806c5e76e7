package api

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// With a config file, the server ignores the --data-dir of the unit. The unit also takes the capability to lock memory away.
func TestSystemdUnitMatchesSampleConfigAndAllowsMemlock(t *testing.T) {
	unit := string(need(os.ReadFile(unitFile)))
	_, folder, _ := strings.Cut(unitCommand.FindString(unit), "--data-dir=")
	require.Contains(t, string(need(os.ReadFile("../../packaging/etched.yaml"))), "\ndata-dir: "+folder+"\n")
	require.Contains(t, unit, "\nLimitMEMLOCK=infinity\n")
}

func TestLocalClusterScriptFindsCargoServeBinary(t *testing.T) {
	target := t.TempDir()
	require.NoError(t, os.MkdirAll(filepath.Join(target, "debug", "examples"), 0o755))
	require.NoError(t, os.WriteFile(filepath.Join(target, "debug", "examples", "serve"), []byte("#!/bin/sh\necho found\n"), 0o755))
	command := exec.CommandContext(t.Context(), "../../packaging/local-cluster", "--data-dir", t.TempDir(), "m1")
	command.Env = append(os.Environ(), "ETCHED_BIN=", "CARGO_TARGET_DIR="+target)
	// The script fails, because its member exits.
	output, _ := command.CombinedOutput()
	require.Contains(t, string(output), "m1 | found")
}
