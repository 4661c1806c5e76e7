package etched

import (
	"os/exec"
	"strconv"
	"testing"
)

// startWatchdog ends the server if this process ends without a cleanup, as after a timeout or a panic. A shell reads from
// a pipe, which the system closes at the end of this process.
func startWatchdog(t testing.TB, server int) {
	t.Helper()
	watchdog := exec.Command("/bin/sh", "-c", `read -r _; kill -9 "$0"`, strconv.Itoa(server))
	_, err := watchdog.StdinPipe()
	if err == nil {
		err = watchdog.Start()
	}
	if err != nil {
		t.Fatalf("cannot start the process that ends etched with this test: %v", err)
	}
	// This runs before the cleanup of the server, after which another process could get its ID.
	t.Cleanup(func() {
		_ = watchdog.Process.Kill()
		_ = watchdog.Wait()
	})
}
