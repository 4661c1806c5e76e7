package clusters

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	. "etched.local/compat-tests/support/harness"
)

// Long enough for every test here to renew in time on a busy machine, and shorter than the pauses.
const leaseSeconds = 6

func signal(t *testing.T, s *Server, what syscall.Signal) {
	t.Helper()
	require.NoError(t, syscall.Kill(s.Pid(), what))
}

func without(members []*Server, gone *Server) []*Server {
	var others []*Server
	for _, s := range members {
		if s != gone {
			others = append(others, s)
		}
	}
	return others
}

// leased puts a key that lives as long as its lease.
func leased(t *testing.T, c *clientv3.Client) clientv3.LeaseID {
	t.Helper()
	lease, err := c.Grant(soon(t), leaseSeconds)
	require.NoError(t, err)
	if _, err := c.Put(soon(t), "leased", "v", clientv3.WithLease(lease.ID)); err != nil {
		t.Fatal(err)
	}
	return lease.ID
}

// clients are one for each member.
func clients(t *testing.T, members []*Server) (all []*clientv3.Client) {
	t.Helper()
	for _, s := range members {
		all = append(all, client(t, s))
	}
	return all
}

// renewed renews the lease through the first member that answers.
func renewed(t *testing.T, members []*clientv3.Client, lease clientv3.LeaseID) {
	t.Helper()
	Within(t, leaseSeconds*time.Second, "a renewal", func() bool {
		for _, c := range members {
			ctx, cancel := context.WithTimeout(context.Background(), time.Second)
			alive, err := c.KeepAliveOnce(ctx, lease)
			cancel()
			if err == nil && alive.TTL == leaseSeconds {
				return true
			}
		}
		return false
	})
}

// repeatFor repeats a step for so long, at the pace of a poll: the other tests need the processors too.
func repeatFor(t *testing.T, span time.Duration, step func()) {
	t.Helper()
	began := time.Now()
	Within(t, span+Deadline, "the last repetition", func() bool {
		step()
		return time.Since(began) >= span
	})
}

// keptFor renews the lease for so long; its key has to be there all the time.
func keptFor(t *testing.T, span time.Duration, members []*Server, lease clientv3.LeaseID) {
	t.Helper()
	all := clients(t, members) // a new one for each of hundreds of renewals would use up the descriptors
	repeatFor(t, span, func() {
		renewed(t, all, lease)
		get(t, all[0], "leased", "v")
	})
}

//test:timed
func TestAnOldLeaderThatWasPausedRevokesNothing(t *testing.T) {
	t.Parallel()
	each(t, func(t *testing.T, kinds []Kind) {
		members := StartCluster(t, kinds).Members
		for range 2 {
			old := leader(t, members)
			if old.Kind == Etcd {
				// It may revoke the lease when it wakes up: if its clock ticks first, it forwards the proposal to the new leader.
				old = members[slices.Index(kinds, Etched)]
				lead(t, members, old)
			}
			others := without(members, old)
			lease := leased(t, client(t, others[0]))
			signal(t, old, syscall.SIGSTOP)
			// Until it has run out at the old leader, whose clock goes on.
			keptFor(t, (leaseSeconds+2)*time.Second, others, lease)
			signal(t, old, syscall.SIGCONT)
			keptFor(t, 3*time.Second, others, lease)
			get(t, client(t, old), "leased", "v")
			sameHash(t, members)
		}
	})
}

//test:timed
func TestALeaderWithoutItsQuorumRevokesNothing(t *testing.T) {
	t.Parallel()
	each(t, func(t *testing.T, kinds []Kind) {
		members := StartCluster(t, kinds).Members
		old := leader(t, members)
		lease := leased(t, client(t, old))
		for _, s := range without(members, old) {
			signal(t, s, syscall.SIGSTOP)
		}
		local := client(t, old)
		repeatFor(t, (leaseSeconds+2)*time.Second, func() {
			answer, err := local.Get(soon(t), "leased", clientv3.WithSerializable())
			if err != nil || len(answer.Kvs) != 1 {
				t.Fatal(answer, err)
			}
		})
		for _, s := range without(members, old) {
			signal(t, s, syscall.SIGCONT)
		}
		// No client could renew the lease during the election, so it has its full TTL again.
		renewed(t, clients(t, members), lease)
		get(t, local, "leased", "v")
		sameHash(t, members)
	})
}

// hang stops the threads of a server with these names, and lets the others go on. The caller's thread is the one that
// lets them go again.
func hang(t *testing.T, s *Server, threads ...string) (goOn func()) {
	t.Helper()
	runtime.LockOSThread()
	var stopped []int
	names, err := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/comm", s.Pid()))
	if err != nil || len(names) == 0 {
		t.Fatal("no threads", err)
	}
	for _, path := range names {
		name, err := os.ReadFile(path)
		if err != nil || !slices.Contains(threads, strings.TrimSpace(string(name))) {
			continue
		}
		thread, err := strconv.Atoi(filepath.Base(filepath.Dir(path)))
		require.NoError(t, err)
		if err := syscall.PtraceAttach(thread); err != nil {
			t.Fatalf("thread %s: %v", name, err)
		}
		if _, err := syscall.Wait4(thread, nil, syscall.WALL, nil); err != nil {
			t.Fatal(err)
		}
		stopped = append(stopped, thread)
	}
	if len(stopped) == 0 {
		t.Fatal("no thread is called", threads)
	}
	return func() {
		for _, thread := range stopped {
			if err := syscall.PtraceDetach(thread); err != nil {
				t.Error(err)
			}
		}
		runtime.UnlockOSThread()
	}
}

//test:timed
func TestAnOldLeaderWhoseDiskHungRevokesNothing(t *testing.T) {
	t.Parallel()
	if Binary(string(Etched)) == Binary(string(Etcd)) {
		return // etcd has no threads that could be told apart
	}
	members := StartCluster(t, []Kind{Etched, Etched, Etched}).Members
	old := leader(t, members)
	others := without(members, old)
	lease := leased(t, client(t, others[0]))
	goOn := hang(t, old, "raft", "log")
	keptFor(t, (leaseSeconds+2)*time.Second, others, lease)
	goOn()
	keptFor(t, 3*time.Second, others, lease)
	get(t, client(t, old), "leased", "v")
	sameHash(t, members)
}
