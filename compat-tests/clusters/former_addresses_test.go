package clusters

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	. "etched.local/compat-tests/support/harness"
)

// containers are members whose names exist only while they run. They have a network of their own, so any port is free.
type containers struct {
	*testing.T
	members   []*Server
	hostsFile string
	addresses map[*Server]int
}

func listenAt(address int) string {
	return fmt.Sprintf("--listen-peer-urls=http://127.0.0.%d:2380", address)
}

// startContainers gives the members the addresses from 2 on.
func startContainers(t *testing.T, kinds ...Kind) *containers {
	t.Helper()
	c := &containers{t, PrepareCluster(t, kinds).Members, fileWith(t, ""), map[*Server]int{}}
	ReplaceFile(t, c.hostsFile, "/etc/hosts")
	for number, s := range c.members {
		c.addresses[s] = 2 + number
	}
	for number, s := range c.members {
		c.launch(s, 2+number)
	}
	c.requireWrites(c.members...)
	return c
}

func (c *containers) identity(s *Server) []string {
	url := func(s *Server) string { return "http://" + s.Name() + ".test:2380" }
	var initial []string
	for _, member := range c.members {
		initial = append(initial, member.Name()+"="+url(member))
	}
	return []string{"--name=" + s.Name(), "--initial-advertise-peer-urls=" + url(s), "--initial-cluster=" + strings.Join(initial, ",")}
}

func (c *containers) publishNames() {
	var lines string
	for s, address := range c.addresses {
		lines += fmt.Sprintf("127.0.0.%d %s.test\n", address, s.Name())
	}
	// One write of a fixed length, so that no server reads an empty file.
	file, err := os.OpenFile(c.hostsFile, os.O_WRONLY, 0)
	require.NoError(c.T, err)
	defer file.Close()
	_, err = fmt.Fprintf(file, "%-200s\n", lines)
	require.NoError(c.T, err)
}

func (c *containers) launch(s *Server, address int) {
	c.addresses[s] = address
	c.publishNames()
	s.Launch(c.T, append(c.identity(s), listenAt(address))...)
}

func (c *containers) stop(s *Server) {
	s.Stop(c.T)
	delete(c.addresses, s)
	c.publishNames()
}

func (c *containers) requireWrites(members ...*Server) {
	for _, s := range members {
		put(c.T, client(c.T, s), "k", "v")
	}
}

// repeatUntilProbed repeats a call until the members have had the time to probe each address that they know.
func (c *containers) repeatUntilProbed(s *Server, call func(*testing.T, *clientv3.Client, string, string)) {
	caller := client(c.T, s)
	repeatFor(c.T, 5*time.Second, func() { call(c.T, caller, "k", "v") })
}

// withForeignServer lets another server take the address of the first member. That returns at a new one, and leads.
func withForeignServer(t *testing.T, kind Kind, prepare func(c *containers, foreign *Server) []string) {
	t.Parallel()
	NeedsEtched(t)
	WithNames(t, func(*Names) {
		c := startContainers(t, kind, Etched, Etched)
		moved, foreign := c.members[0], PrepareCluster(t, []Kind{kind}).Members[0]
		lead(t, c.members, c.members[1])
		c.stop(moved)
		foreign.Launch(t, append(prepare(c, foreign), listenAt(2))...)
		c.requireWrites(foreign)
		// Without a write, the history of a copy does not contradict that of the cluster yet.
		c.repeatUntilProbed(c.members[1], get)
		c.launch(moved, 5)
		c.requireWrites(c.members...)
		lead(t, c.members, moved)
		requireRenewalAtEachMember(t, c.members)
	})
}

func asOwnCluster(_ *containers, s *Server) []string {
	return []string{"--initial-cluster=" + s.Name() + "=" + s.PeerURL()}
}

func TestLeaseRenewalsAvoidOtherClusterAtOldAddress(t *testing.T) {
	withForeignServer(t, Etched, asOwnCluster)
}

func TestLeaseRenewalsAvoidForeignEtcdAtOldLeaderAddress(t *testing.T) {
	withForeignServer(t, Etcd, asOwnCluster)
}

// The copy has the ids of the member and of its cluster, and says that all others were removed.
func TestClonedMemberAtOldAddressGetsNoRenewalsAndRemovesNoMember(t *testing.T) {
	withForeignServer(t, Etched, func(c *containers, foreign *Server) []string {
		require.NoError(t, exec.Command("cp", "-a", "--sparse=always", c.members[0].DataDir, filepath.Dir(foreign.DataDir)).Run())
		return append(c.identity(c.members[0]), "--force-new-cluster")
	})
}

func TestMembersServeAfterSwappingAddresses(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	WithNames(t, func(*Names) {
		c := startContainers(t, Etched, Etched, Etched)
		c.stop(c.members[0])
		c.stop(c.members[1])
		c.launch(c.members[1], 2)
		c.requireWrites(c.members[1])
		c.repeatUntilProbed(c.members[2], put)
		c.launch(c.members[0], 3)
		c.requireWrites(c.members...)
		requireRenewalAtEachMember(t, c.members)
	})
}
