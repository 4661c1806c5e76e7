package harness

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"etched.local/compat-tests/support/process"
)

// StableLeader is the flag for a cluster whose test needs no election after the first one. Members shorten their first
// timeout, so three of them start only about half a second later. A lease then lasts at least five seconds.
const StableLeader = "--election-timeout=3000"

// Cluster is several servers that are members of one cluster.
type Cluster struct {
	// Members in the order of their start; one that was removed stays here.
	Members []*Server
	flags   []string
}

// PeerURL under which the others reach a member: with TLS where its flags have some for peers.
func (s *Server) PeerURL() string {
	for _, flag := range s.flags {
		if strings.HasPrefix(flag, "--peer-auto-tls") || strings.HasPrefix(flag, "--peer-cert-file") {
			return "https://" + s.Peer
		}
	}
	return "http://" + s.Peer
}

// StartCluster starts a new cluster with a member of each of these kinds, and waits until all serve. Flags are given to
// each.
func StartCluster(t testing.TB, kinds []Kind, flags ...string) *Cluster {
	t.Helper()
	c := PrepareCluster(t, kinds, flags...)
	c.Begin(t)
	return c
}

// PrepareCluster chooses ports and directories, so that there can be something in these when the cluster begins.
func PrepareCluster(t testing.TB, kinds []Kind, flags ...string) *Cluster {
	t.Helper()
	c := &Cluster{flags: flags}
	for number, kind := range kinds {
		c.Members = append(c.Members, c.prepare(t, number, kind))
	}
	return c
}

// Begin starts all members of a prepared cluster and waits until all serve.
func (c *Cluster) Begin(t testing.TB) {
	t.Helper()
	c.start(t, c.Members, "new")
}

// BeginAll starts the members of several prepared clusters at once, and waits until all serve.
func BeginAll(t testing.TB, clusters ...*Cluster) {
	t.Helper()
	var members []*Server
	for _, c := range clusters {
		c.introduce(c.Members, "new")
		members = append(members, c.Members...)
	}
	RestartAll(t, members)
}

// BeginWithout starts all members of a prepared cluster but one, and waits until they serve.
func (c *Cluster) BeginWithout(t testing.TB, missing *Server) {
	t.Helper()
	c.start(t, slices.DeleteFunc(slices.Clone(c.Members), func(s *Server) bool { return s == missing }), "new")
}

// MovePeers gives the members of a prepared cluster these hosts for their peer URLs.
func (c *Cluster) MovePeers(hosts ...string) {
	for number, s := range c.Members {
		before := s.PeerURL()
		s.Peer = hosts[number] + s.Peer[strings.LastIndex(s.Peer, ":"):]
		for i, flag := range s.flags {
			s.flags[i] = strings.ReplaceAll(flag, before, s.PeerURL())
		}
	}
}

// Initial is the value of --initial-cluster, without those that are gone.
func (c *Cluster) Initial(gone ...*Server) string {
	var members []*process.Member
	for _, s := range c.Members {
		if !slices.Contains(gone, s) {
			members = append(members, &process.Member{Name: s.Name(), PeerURL: s.PeerURL()})
		}
	}
	return process.InitialCluster(members...)
}

// Name of a member.
func (s *Server) Name() string { return s.flags[1] }

// Discover starts a member of each of these kinds, who find each other by way of another cluster that these flags name,
// and waits until all serve.
func Discover(t testing.TB, kinds []Kind, flags ...string) *Cluster {
	t.Helper()
	c := PrepareCluster(t, kinds, flags...)
	Find(t, c.Members)
	return c
}

// Find starts prepared members that find their cluster by their flags, and waits until all serve. These flags are given
// to each, beside those of the cluster.
func Find(t testing.TB, members []*Server, flags ...string) {
	t.Helper()
	for _, s := range members {
		s.flags = append(s.flags, flags...)
	}
	RestartAll(t, members)
}

// StartInVain starts one member that will wait for what these flags name: others, or a directory in use.
func StartInVain(t testing.TB, kind Kind, flags ...string) *Server {
	t.Helper()
	s := PrepareCluster(t, []Kind{kind}, flags...).Members[0]
	s.Launch(t)
	return s
}

// Launch starts a prepared member with these further flags, and does not wait until it serves.
func (s *Server) Launch(t testing.TB, flags ...string) {
	t.Helper()
	s.flags = append(s.flags, flags...)
	if err := s.begin(); err != nil {
		t.Fatal(err)
	}
}

// Join starts a member that the cluster has been told of already.
func (c *Cluster) Join(t testing.TB, member *Server, gone ...*Server) {
	t.Helper()
	c.Members = append(c.Members, member)
	c.start(t, []*Server{member}, "existing", gone...)
}

// Prepare chooses the ports and the directory of a further member, to be added and then joined.
func (c *Cluster) Prepare(t testing.TB, kind Kind) *Server {
	t.Helper()
	return c.prepare(t, len(c.Members), kind)
}

func (c *Cluster) prepare(t testing.TB, number int, kind Kind) *Server {
	t.Helper()
	s := &Server{Kind: kind, DataDir: newDataDir(t, kind)}
	s.Client, s.Peer = freePorts(t)
	s.flags = append([]string{"--name", fmt.Sprintf("m%d", number)}, c.flags...)
	s.flags = append(s.flags, "--listen-peer-urls", s.PeerURL(), "--initial-advertise-peer-urls", s.PeerURL())
	t.Cleanup(func() {
		if t.Failed() && s.process != nil {
			t.Logf("last lines of %s (%s):\n%s", s.flags[1], kind, s.process.Log().Tail(12))
		}
		s.Kill()
	})
	return s
}

func (c *Cluster) start(t testing.TB, members []*Server, state string, gone ...*Server) {
	t.Helper()
	c.introduce(members, state, gone...)
	RestartAll(t, members)
}

// introduce tells these members of all others.
func (c *Cluster) introduce(members []*Server, state string, gone ...*Server) {
	initial := c.Initial(gone...)
	for _, s := range members {
		s.flags = append(s.flags, "--initial-cluster", initial, "--initial-cluster-state", state)
	}
}
