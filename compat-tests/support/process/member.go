// The command line of a member, and its start.

package process

import (
	"cmp"
	"io"
	"os"
	"os/exec"
	"slices"
	"strings"
	"time"

	"etched.local/compat-tests/support/disks"
)

// Member has the settings that tell a server from the others of its cluster.
type Member struct {
	Name, DataDir string
	// ClientURL and PeerURL are advertised.
	ClientURL, PeerURL string
	// ListenPeerURL is needed only if PeerURL leads there through a relay or a name.
	ListenPeerURL string
	// The flags of these three are left out if they are empty.
	InitialCluster, State, Token string
}

// AsMember lets InitialCluster take the types that embed a Member.
func (m *Member) AsMember() *Member { return m }

// InitialCluster is the value of --initial-cluster for these members.
func InitialCluster[M interface{ AsMember() *Member }](members ...M) string {
	var entries []string
	for _, m := range members {
		entries = append(entries, m.AsMember().Name+"="+m.AsMember().PeerURL)
	}
	return strings.Join(entries, ",")
}

// Identity is the flags that the server shares with the tools that create its data directory.
func (m *Member) Identity() []string {
	return slices.Concat([]string{"--name", m.Name, "--data-dir", m.DataDir, "--initial-advertise-peer-urls", m.PeerURL},
		optional("--initial-cluster", m.InitialCluster), optional("--initial-cluster-token", m.Token))
}

// Flags are the server's arguments. Those in `more` come last, so they can override the others.
func (m *Member) Flags(more ...string) []string {
	listeners := []string{"--listen-client-urls", m.ClientURL, "--advertise-client-urls", m.ClientURL,
		"--listen-peer-urls", cmp.Or(m.ListenPeerURL, m.PeerURL)}
	return slices.Concat(m.Identity(), listeners, optional("--initial-cluster-state", m.State), more)
}

func optional(flag, value string) []string {
	if value == "" {
		return nil
	}
	return []string{flag, value}
}

// Server says how a server is run. Only Program is required.
type Server struct {
	// Wrapper is a command that prepares the surroundings, such as namespaces, and then executes its arguments.
	Wrapper []string
	Program string
	// Env is added to the environment, as `NAME=value`.
	Env []string
	// Disk delays or fails the server's syncs.
	Disk *disks.Disk
	// Output takes the place of the process's Log.
	Output io.Writer
}

// Start does not wait until the server is ready, because that may take the other members.
func (s Server) Start(flags []string) (*Process, error) {
	words := slices.Concat(s.Wrapper, []string{s.Program}, flags)
	cmd := exec.Command(words[0], words[1:]...)
	cmd.Env = append(os.Environ(), s.Env...)
	if s.Disk != nil {
		return startBy(s.Disk.Start, cmd, s.Output)
	}
	return Start(cmd, s.Output)
}

// ReadyLine is what a server logs when it serves clients.
const ReadyLine = "ready to serve client requests"

// AwaitReady waits until the server's Log says that it serves clients.
func (p *Process) AwaitReady(limit time.Duration) error { return p.Await(ReadyLine, limit) }
