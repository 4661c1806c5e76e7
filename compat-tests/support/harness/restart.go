package harness

import (
	"slices"
	"testing"
)

// Refused runs the server again on its data dir and ports, with more flags for this once, where it is to end before it
// serves, and gives what it wrote.
func (s *Server) Refused(t testing.TB, flags ...string) string {
	t.Helper()
	before := s.flags
	s.flags = append(slices.Clone(before), flags...)
	defer func() { s.flags = before }()
	if err := s.run(); err == nil {
		t.Fatalf("%s started, although it must not", s.Kind)
	} else if s.Alive() {
		t.Fatalf("%s neither starts nor ends: %v", s.Kind, err)
	}
	return s.Log()
}

// RestartWith runs the server again on its data dir and ports, with more flags for this once.
func (s *Server) RestartWith(t testing.TB, flags ...string) {
	t.Helper()
	before := s.flags
	s.flags = append(slices.Clone(before), flags...)
	s.Restart(t)
	s.flags = before
}

// SetEnv adds variables, `NAME=value` each, for the next starts.
func (s *Server) SetEnv(variables ...string) { s.way.Env = append(s.way.Env, variables...) }

// RestartAll runs servers again, all at a time: of most of a cluster none serves before the others do.
func RestartAll(t testing.TB, servers []*Server) {
	t.Helper()
	failed := make(chan error, len(servers))
	for _, s := range servers {
		go func() { failed <- s.run() }()
	}
	for range servers {
		if err := <-failed; err != nil {
			t.Fatalf("a server did not start: %v", err)
		}
	}
}

// Begin starts the process again; the answer waits until it serves.
func (s *Server) Begin(t testing.TB) (serves func()) {
	t.Helper()
	if err := s.begin(); err != nil {
		t.Fatalf("%s did not begin again: %v", s.Kind, err)
	}
	return func() {
		t.Helper()
		if err := s.served(); err != nil {
			t.Fatalf("%s did not start again: %v\n%s", s.Kind, err, s.Log())
		}
	}
}

// ConvertToEtcd gives a stopped member of etched a converted copy of its data, and etcd as its program.
func (s *Server) ConvertToEtcd(t testing.TB) {
	t.Helper()
	converted := s.DataDir + ".etcd"
	RunTool(t, "etchedutl", "migrate", "--to", "etcd", "--data-dir", s.DataDir, "--out-dir", converted)
	s.Kind, s.DataDir = Etcd, converted
}
