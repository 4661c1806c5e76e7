package harness

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"sync"
	"testing"

	"etched.local/compat-tests/support/process"
)

// Promtool is the path of Prometheus's program that checks rules. Without it, the test is skipped.
func Promtool(t testing.TB) string {
	t.Helper()
	path, err := InstallPromtool()
	if err != nil {
		t.Skipf("[needs promtool] Debian's package prometheus cannot be had: %v", err)
	}
	return path
}

// InstallPromtool only unpacks Debian's package, because its installation would start a server.
var InstallPromtool = sync.OnceValues(func() (string, error) {
	_, thisFile, _, _ := runtime.Caller(0)
	directory := filepath.Join(filepath.Dir(thisFile), "..", "..", "..", "target", "compat", "prometheus")
	program := filepath.Join(directory, "promtool")
	for _, name := range []string{"promtool", program} {
		if path, err := exec.LookPath(name); err == nil {
			return path, nil
		}
	}
	// The tests of another package may do the same at this time.
	scratch := filepath.Join(directory, fmt.Sprint(os.Getpid()))
	if err := os.MkdirAll(scratch, 0o755); err != nil {
		return "", err
	}
	defer os.RemoveAll(scratch)
	get, unpack := "apt-get download -qq prometheus", "dpkg -x prometheus_*.deb . && mv usr/bin/promtool .."
	command := exec.Command("sh", "-c", "{ "+get+" || { apt-get update -qq && "+get+"; }; } && "+unpack)
	command.Dir = scratch
	if _, err := process.Run(command); err != nil {
		return "", err
	}
	return program, nil
})
