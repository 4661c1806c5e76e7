package harness

import (
	"testing"
)

// Ended waits until the process ends by itself, and gives its exit code.
func (s *Server) Ended(t testing.TB) int {
	t.Helper()
	if !s.process.Wait(readyDeadline) {
		t.Fatalf("%s does not exit\n%s", s.Kind, s.log.Tail(12))
	}
	return s.process.State().ExitCode()
}
