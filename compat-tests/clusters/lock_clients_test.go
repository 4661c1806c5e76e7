package clusters

import (
	"slices"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"etched.local/compat-tests/robust/promises"
	. "etched.local/compat-tests/support/harness"
)

// lockClients are the clients of locks, elections and leases that `robust` has, without those in Python.
type lockClients struct {
	*promises.Clients
	began time.Time

	mu      sync.Mutex
	members []promises.Member
}

func startLockClients(t *testing.T, members []*Server) *lockClients {
	t.Helper()
	l := &lockClients{began: time.Now(), members: make([]promises.Member, len(members))}
	for i, s := range members {
		l.connect(t, i, s)
	}
	current := func() []promises.Member {
		l.mu.Lock()
		defer l.mu.Unlock()
		return slices.Clone(l.members)
	}
	hasEtcd := slices.ContainsFunc(members, func(s *Server) bool { return s.Kind == Etcd })
	l.Clients = promises.Start(promises.Config{Members: current, Began: l.began, StrictLeases: !hasEtcd, Seed: 1})
	t.Cleanup(func() { l.Close() })
	l.awaitWinners(t)
	return l
}

func (l *lockClients) connect(t *testing.T, i int, s *Server) {
	t.Helper()
	c := client(t, s)
	l.mu.Lock()
	defer l.mu.Unlock()
	l.members[i] = promises.Member{Name: s.Name(), Address: s.Client, Client: c, Root: c, Strict: s.Kind == Etched}
}

// awaitWinners waits until each kind of client has won once more.
func (l *lockClients) awaitWinners(t *testing.T) {
	t.Helper()
	since := time.Since(l.began)
	Within(t, 2*time.Minute, "a winner of each kind", func() bool { return l.AllWonSince(since) == nil })
}

// freeze pauses a member until the clients have won without it. It then finds calls whose clients have left.
func (l *lockClients) freeze(t *testing.T, s *Server) {
	t.Helper()
	require.NoError(t, syscall.Kill(s.Pid(), syscall.SIGSTOP))
	l.awaitWinners(t)
	require.NoError(t, syscall.Kill(s.Pid(), syscall.SIGCONT))
	l.awaitWinners(t)
}

func (l *lockClients) check(t *testing.T, server *Server) {
	t.Helper()
	l.Stop()
	var newest int64
	Within(t, time.Minute, "the newest revision", func() bool {
		response, err := client(t, server).Get(soon(t), "any")
		if err == nil {
			newest = response.Header.Revision
		}
		return err == nil
	})
	Within(t, time.Minute, "the witness", func() bool { return l.Witnessed() >= newest })
	record := l.Close()
	t.Logf("%d locks, %d renewals, %d revisions", len(record.Holds), len(record.Renewals), newest)
	require.NoError(t, record.Check())
}

func TestLocksAndLeasesSurviveFreezesInMixedCluster(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, []Kind{Etcd, Etched, Etched}).Members
	clients := startLockClients(t, members)
	for i := range 2 {
		lead(t, members, members[i])
		clients.freeze(t, members[1-i])
	}
	clients.check(t, members[0])
}

// ETCHED_OLD_BIN names the program of an earlier release.
func TestRollingUpgradeFromAnEarlierReleaseKeepsLocksAndLeases(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	Needs(t, "$ETCHED_OLD_BIN")
	const old = Kind("etched_old")
	members := StartCluster(t, []Kind{old, old, old}).Members
	clients := startLockClients(t, members)
	for i, next := range members {
		next.Stop(t)
		next.Kind = Etched
		next.Restart(t)
		clients.connect(t, i, next)
		// Both releases lead in each mixture.
		lead(t, members, members[2])
		clients.awaitWinners(t)
		lead(t, members, members[0])
		clients.freeze(t, next)
	}
	clients.check(t, members[0])
}
