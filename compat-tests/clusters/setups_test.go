// What the tests of restores, joins and repairs share: the setups in which they run, and the steps of an operator.

package clusters

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	. "etched.local/compat-tests/support/harness"
)

// standbyLine is the log line of a member that stays alive, but does not serve.
const standbyLine = "waiting for the other members; no file was changed"

// setup is a way to run a cluster.
type setup struct {
	// secure clusters have users, and TLS between the members. Distant members have a round trip of 150 ms.
	secure, distant bool
	joins           bool
	// byEtcdutl is whether etcd's tool restores the snapshots.
	byEtcdutl bool
	// authority signs the certificates. forEachSetup makes it.
	authority *Authority
}

func (u setup) String() string {
	parts := []string{"cluster"}
	for label, enabled := range map[string]bool{"secure": u.secure, "distant": u.distant, "AutoJoin": u.joins, "etcdutl": u.byEtcdutl} {
		if enabled {
			parts = append(parts, label)
		}
	}
	slices.Sort(parts[1:])
	return strings.Join(parts, ",")
}

func forEachSetup(t *testing.T, setups []setup, body func(*testing.T, setup)) {
	t.Parallel()
	NeedsEtched(t)
	for _, u := range setups {
		t.Run(u.String(), func(t *testing.T) {
			t.Parallel()
			u.authority = NewAuthority(t)
			body(t, u)
		})
	}
}

// start runs a cluster in which all members have "first" as the value of "key".
func (u setup) start(t *testing.T, size int, flags ...string) *Cluster {
	t.Helper()
	if u.joins {
		flags = append(flags, autoJoin)
	}
	if u.secure {
		flags = slices.Concat(flags, peerCertificate(t, u.authority), []string{"--bcrypt-cost=4"})
	}
	cluster := PrepareCluster(t, slices.Repeat([]Kind{Etched}, size), flags...)
	if u.distant {
		cluster.RelayWithRoundTrip(t, 150*time.Millisecond)
	}
	cluster.Begin(t)
	first := cluster.Members[0]
	setKey(t, first, "first")
	if u.secure {
		RunTool(t, "etcdctl", "--endpoints", first.Client, "user", "add", "root:root")
		RunTool(t, "etcdctl", "--endpoints", first.Client, "--command-timeout=30s", "auth", "enable")
	}
	requireAllServe(t, "first", cluster.Members...)
	if size > 1 {
		awaitPeersFiles(t, cluster.Members, cluster.Members...)
	}
	return cluster
}

// awaitPeersFiles waits until the file peers of each member has these others. It is written a moment after a change.
// At a start, it tells a member whom to ask, how its history began and where its log was.
func awaitPeersFiles(t *testing.T, members []*Server, named ...*Server) {
	t.Helper()
	for _, s := range members {
		Within(t, time.Minute, "the file peers of "+s.Name(), func() bool {
			peers, _ := os.ReadFile(filepath.Join(s.DataDir, "member", "peers"))
			return !slices.ContainsFunc(named, func(other *Server) bool { return !strings.Contains(string(peers), other.PeerURL()) })
		})
	}
}

func peerCertificate(t *testing.T, authority *Authority) (flags []string) {
	t.Helper()
	pair := authority.Sign(t, "member")
	return []string{"--peer-cert-file=" + pair.CertFile, "--peer-key-file=" + pair.KeyFile,
		"--peer-trusted-ca-file=" + authority.File, "--peer-client-cert-auth"}
}

func saveSnapshot(t *testing.T, s *Server) string {
	t.Helper()
	file := filepath.Join(t.TempDir(), "snapshot.db")
	RunTool(t, "etcdctl", "--endpoints", s.Client, "--user=root:root", "--dial-timeout=30s", "snapshot", "save", file)
	return file
}

// restore replaces the data of a member, and starts it.
func (u setup) restore(t *testing.T, cluster *Cluster, s *Server, file string, flags ...string) {
	t.Helper()
	loseData(t, s)
	tool := "etchedutl"
	if u.byEtcdutl {
		tool = "etcdutl"
	}
	RunTool(t, tool, append([]string{"snapshot", "restore", file, "--name", s.Name(), "--data-dir", s.DataDir,
		"--initial-cluster", cluster.Initial(), "--initial-advertise-peer-urls", s.PeerURL()}, flags...)...)
	s.Launch(t, "--initial-cluster="+cluster.Initial())
}

func killAll(members ...*Server) {
	for _, s := range members {
		s.Kill()
	}
}

func launchAll(t *testing.T, members ...*Server) {
	t.Helper()
	for _, s := range members {
		s.Launch(t)
	}
}

func loseData(t *testing.T, members ...*Server) {
	t.Helper()
	killAll(members...)
	for _, s := range members {
		require.NoError(t, os.RemoveAll(s.DataDir))
	}
}

func isReady(s *Server) bool { return httpBody(s, "/readyz") == "ok\n" }

func awaitReady(t *testing.T, s *Server) {
	t.Helper()
	Within(t, time.Minute, s.Name()+" is ready", func() bool {
		require.True(t, s.Alive(), "%s has exited", s.Name())
		return isReady(s)
	})
}

func setKey(t *testing.T, s *Server, value string) {
	t.Helper()
	awaitReady(t, s)
	put(t, as(t, s, "root"), "key", value)
}

// appendEntries adds so many entries.
func appendEntries(t *testing.T, s *Server, entries int) {
	t.Helper()
	c, results := as(t, s, "root"), make(chan error, entries)
	for number := range entries {
		go func() {
			_, err := c.Put(soon(t), fmt.Sprint("filler/", number), "v")
			results <- err
		}()
	}
	for range entries {
		require.NoError(t, <-results)
	}
}

// requireAllServe waits until these members are voters that serve. Their first answer must have this value of "key".
func requireAllServe(t *testing.T, value string, members ...*Server) {
	t.Helper()
	for _, s := range members {
		awaitReady(t, s)
		get(t, as(t, s, "root"), "key", value)
	}
}

// requireStandby waits until a member says that it waits, with these texts.
// It must not serve, exit or set a file aside.
func requireStandby(t *testing.T, s *Server, texts ...string) {
	t.Helper()
	Within(t, time.Minute, fmt.Sprintf("%s waits, and says %q", s.Name(), texts), func() bool {
		require.True(t, s.Alive(), "%s has exited", s.Name())
		require.False(t, isReady(s), "%s serves", s.Name())
		require.Empty(t, setAside(t, s))
		return slices.ContainsFunc(s.Lines(standbyLine), func(line LogLine) bool {
			return !slices.ContainsFunc(texts, func(text string) bool { return !strings.Contains(fmt.Sprint(line), text) })
		})
	})
}

// awaitStartupDecision waits until a member has decided what to do after its start.
func awaitStartupDecision(t *testing.T, s *Server) {
	t.Helper()
	Within(t, time.Minute, s.Name()+" serves, waits or exits", func() bool {
		log := s.Log()
		return !s.Alive() || strings.Contains(log, standbyLine) || strings.Contains(log, "another history") || isReady(s)
	})
}

// retryUntilAccepted repeats a call, as a script does.
func retryUntilAccepted[Response any](t *testing.T, call func(context.Context) (Response, error)) Response {
	t.Helper()
	var response Response
	var last string
	Within(t, 30*time.Second, "a call that is accepted", func() bool {
		var err error
		if response, err = call(soon(t)); err != nil && err.Error() != last {
			last = err.Error()
			t.Log(last)
		}
		return err == nil
	})
	return response
}
