package harness

import (
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"etched.local/compat-tests/support/process"
)

// Kind says which program a server is.
type Kind string

const (
	// Etcd is real etcd, the oracle.
	Etcd Kind = "etcd"
	// Etched is the server under test.
	Etched Kind = "etched"
)

// AdvertisedPeer is the peer URL every server here announces, whatever port it listens on: member
// and cluster ids are computed from it, so both servers must come to the same ids.
const AdvertisedPeer = "http://127.0.0.1:2380"

const (
	// It only ends a hang. An unoptimised server may need over 20 s to defragment a large store at its start.
	readyDeadline = time.Minute
	startAttempts = 3
)

// Server is one running server process.
type Server struct {
	// Kind is the program that runs.
	Kind Kind
	// Client is host:port of its client listener.
	Client string
	// Peer is host:port of its peer listener.
	Peer string
	// DataDir outlives a Kill, for a Restart.
	DataDir string
	// Secured is how clients connect if the flags give the client listener TLS.
	Secured *ClientTLS

	flags   []string
	way     Way
	process *process.Process
}

// ClientTLS is what a client of a server with TLS needs.
type ClientTLS struct {
	Authority *Authority
	Own       Pair
}

// Flags are those of etcdctl and etchedutl. There are none without TLS.
func (c *ClientTLS) Flags() []string {
	if c == nil {
		return nil
	}
	return []string{"--cacert=" + c.Authority.File, "--cert=" + c.Own.CertFile, "--key=" + c.Own.KeyFile}
}

// Binary is the path of a program: ETCHED_BIN, ETCHEDUTL_BIN, ETCD_BIN, ETCDCTL_BIN or ETCDUTL_BIN from
// the environment, else where the `run` command of this folder and cargo put them.
func Binary(name string) string {
	if path := os.Getenv(strings.ToUpper(name) + "_BIN"); path != "" {
		return path
	}
	_, here, _, _ := runtime.Caller(0)
	target := filepath.Join(filepath.Dir(here), "..", "..", "..", "target")
	if strings.HasPrefix(name, string(Etched)) {
		return filepath.Join(target, "release", name)
	}
	if strings.HasPrefix(name, "etcd-") {
		return filepath.Join(target, "compat", name, "etcd") // an older release
	}
	return filepath.Join(target, "compat", "etcd", name)
}

// Start runs a server of this kind on free loopback ports and waits until it serves. It is killed
// when the test ends. Flags may name what is chosen here: `<client>`, `<peer>` and `<data>`.
func Start(t testing.TB, kind Kind, flags ...string) *Server {
	t.Helper()
	return StartIn(t, kind, nil, flags...)
}

// StartIn does so with more in the environment, `NAME=value` each.
func StartIn(t testing.TB, kind Kind, env []string, flags ...string) *Server {
	t.Helper()
	return StartBy(t, kind, Way{Env: env}, flags...)
}

// Way is how a server is run, where flags are not enough.
type Way struct {
	// Env is added to the environment, `NAME=value` each.
	Env []string
	// Through gives the command that runs the program, or is nil. The program takes its place (`exec`).
	Through func(program string) []string
	// Config gives the bytes of a config file, which takes the place of all flags, or is nil. `fill` replaces
	// what is chosen here, as in flags.
	Config func(fill func(string) string) []byte
}

// StartBy runs a server like Start, in this way.
func StartBy(t testing.TB, kind Kind, way Way, flags ...string) *Server {
	t.Helper()
	s := &Server{Kind: kind, DataDir: newDataDir(t, kind), flags: flags, way: way}
	for attempt := 1; ; attempt++ {
		s.Client, s.Peer = freePorts(t)
		err := s.run()
		if err == nil {
			break
		}
		taken := strings.Contains(s.Log(), "address already in use")
		if !taken || attempt == startAttempts {
			t.Fatalf("%s did not start: %v\n%s", kind, err, s.Log())
		}
	}
	t.Cleanup(func() {
		if t.Failed() && !s.Alive() {
			t.Logf("%s ended by itself (%v), its last lines:\n%s", kind, s.process.State(), s.process.Log().Tail(12))
		}
		s.Kill()
	})
	return s
}

// newDataDir is a path in a new directory, which is removed when the test ends.
func newDataDir(t testing.TB, kind Kind) string {
	t.Helper()
	dir, err := os.MkdirTemp("", "compat-"+string(kind)+"-")
	require.NoError(t, err)
	t.Cleanup(func() { os.RemoveAll(dir) })
	return filepath.Join(dir, "data")
}

// Restart runs the server again on its data dir and ports after Kill.
func (s *Server) Restart(t testing.TB) {
	t.Helper()
	if err := s.run(); err != nil {
		t.Fatalf("%s did not start again: %v\n%s", s.Kind, err, s.Log())
	}
}

// Kill ends the process with SIGKILL and waits for its end.
func (s *Server) Kill() { s.process.Kill() }

// Stop ends the process with SIGTERM and waits for its end.
func (s *Server) Stop(t testing.TB) {
	t.Helper()
	if !s.process.Stop(readyDeadline) {
		t.Fatalf("%s does not end on SIGTERM\n%s", s.Kind, s.process.Log().Tail(12))
	}
}

// Ended waits until the process ends by itself, and gives its exit code.
func (s *Server) Ended(t testing.TB) int {
	t.Helper()
	if !s.process.Wait(readyDeadline) {
		t.Fatalf("%s does not exit\n%s", s.Kind, s.process.Log().Tail(12))
	}
	return s.process.State().ExitCode()
}

// Alive is whether the process still runs.
func (s *Server) Alive() bool { return s.process.Alive() }

// Real is whether the program is real etcd: always for Etcd, and for Etched when the suite runs on
// two oracles. What crashes etcd is sent to others only.
func (s *Server) Real() bool { return Binary(string(s.Kind)) == Binary(string(Etcd)) }

// NeedsEtched leaves a test out when the suite runs on two oracles.
func NeedsEtched(t testing.TB) {
	t.Helper()
	if Binary(string(Etched)) == Binary(string(Etcd)) {
		t.Skip("both servers are etcd")
	}
}

// Pid of the process.
func (s *Server) Pid() int { return s.process.Pid() }

// Log is everything the last run wrote to its output.
func (s *Server) Log() string { return strings.TrimRight(s.process.Log().String(), "\n") }

// URL of the client listener.
func (s *Server) URL() string {
	if s.Secured != nil {
		return "https://" + s.Client
	}
	return "http://" + s.Client
}

// fill replaces `<client>`, `<peer>` and `<data>` by what was chosen.
func (s *Server) fill(text string) string {
	return strings.NewReplacer("<client>", s.Client, "<peer>", s.Peer, "<data>", s.DataDir).Replace(text)
}

func (s *Server) filled() []string {
	flags := make([]string, len(s.flags))
	for i, flag := range s.flags {
		flags[i] = s.fill(flag)
	}
	return flags
}

// discovers is whether another cluster, or a name server, tells it who its members are.
func (s *Server) discovers() bool {
	for _, flag := range s.flags {
		if strings.HasPrefix(flag, "--discovery-endpoints") || strings.HasPrefix(flag, "--discovery-srv=") {
			return true
		}
	}
	return false
}

// run starts the process and waits until it serves.
func (s *Server) run() error {
	if err := s.begin(); err != nil {
		return err
	}
	return s.served()
}

// served waits until the process that was begun serves.
func (s *Server) served() error {
	err := s.process.AwaitReady(readyDeadline)
	if err != nil {
		s.Kill()
	}
	return err
}

func (s *Server) begin() (err error) {
	// The flags of a cluster's member override these settings.
	single := &process.Member{Name: "default", DataDir: s.DataDir, ClientURL: "http://" + s.Client,
		PeerURL: AdvertisedPeer, ListenPeerURL: "http://" + s.Peer}
	if !s.discovers() {
		single.InitialCluster = process.InitialCluster(single)
	}
	args := single.Flags(s.filled()...)
	if s.way.Config != nil {
		file := s.DataDir + ".yaml"
		if err := os.WriteFile(file, s.way.Config(s.fill), 0o600); err != nil {
			return err
		}
		args = []string{"--config-file", file}
	}
	command := []string{Binary(string(s.Kind))}
	if s.way.Through != nil {
		command = s.way.Through(command[0])
	}
	s.process, err = process.Server{Program: command[0], Env: s.way.Env}.Start(append(command[1:], args...))
	return err
}

func freePorts(t testing.TB) (client, peer string) {
	t.Helper()
	client, peer, release, err := process.ReservePorts()
	require.NoError(t, err)
	t.Cleanup(release)
	return client, peer
}

// FreePort is a host:port on loopback that nobody listens on, for a program other than a server.
func FreePort(t testing.TB) string {
	t.Helper()
	address, _ := freePorts(t)
	return address
}
