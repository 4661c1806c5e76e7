//go:build !linux

package etched

import "os/exec"

// endWithThread has no effect on this system: only the cleanup of the test ends the server.
func endWithThread(*exec.Cmd) {}
