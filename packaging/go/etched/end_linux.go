package etched

import (
	"os/exec"
	"syscall"
)

// endWithThread makes the server end with the thread that starts it. After a timeout or a panic, tests run no cleanup.
func endWithThread(server *exec.Cmd) {
	server.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
}

// needsWatchdog is false, because endWithThread has the same effect.
var needsWatchdog = false
