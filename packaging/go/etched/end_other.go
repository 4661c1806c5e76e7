//go:build !linux

package etched

import "os/exec"

// endWithThread has no effect on this system.
func endWithThread(*exec.Cmd) {}

// needsWatchdog is true, because the system does not end the server with the test.
var needsWatchdog = true
