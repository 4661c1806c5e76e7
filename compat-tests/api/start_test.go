package api

import (
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	. "etched.local/compat-tests/support/harness"
)

func TestAStartDefragmentsWhenThatFreesEnough(t *testing.T) {
	OnBoth(t, func(c *Case) {
		logged(c, "Skipping defragmentation")
		random := rand.New(rand.NewPCG(1, 1))
		for range 200 {
			value := make([]byte, 100_000) // what repeats would be packed
			for place := range value {
				value[place] = byte(random.Uint32())
			}
			c.Put("large", string(value))
		}
		Call(c, c.KV.Compact, &pb.CompactionRequest{Revision: 201, Physical: true})
		before := Ask(c, "hash", c.Maintenance.HashKV, &pb.HashKVRequest{})
		c.Server.Stop(c)
		c.Server.Restart(c)
		c.Reconnect()
		logged(c, "finished defragmenting directory")
		after := Ask(c, "hash of the smaller file", c.Maintenance.HashKV, &pb.HashKVRequest{})
		if before.Hash != after.Hash {
			c.Errorf("hash %d became %d", before.Hash, after.Hash)
		}
		status := Call(c, c.Maintenance.Status, &pb.StatusRequest{})
		if status.DbSize > 8<<20 {
			c.Errorf("the file still has %d bytes", status.DbSize)
		}
		c.Crash()
		logged(c, "Skipping defragmentation")
		c.Everything("all there")
	}, "--bootstrap-defrag-threshold-megabytes", "4")
}

func TestTheQuotaInForceIsSaid(t *testing.T) {
	t.Parallel()
	for quota, lines := range map[string][]string{
		"0":          {"enabled backend quota with default value", "2147483648"},
		"-1":         {"disabled backend quota", "-1"},
		"3000000000": {"enabled backend quota", "3000000000"},
		"9000000000": {"quota exceeds the maximum value", "enabled backend quota", "9000000000"},
	} {
		t.Run(quota, func(t *testing.T) {
			OnBoth(t, func(c *Case) {
				for _, msg := range lines[:len(lines)-1] {
					found := false
					for _, line := range strings.Split(c.Server.Log(), "\n") {
						found = found || strings.Contains(line, `"msg":"`+msg+`","quota-name":"v3-applier","quota-size-bytes":`+lines[len(lines)-1]+",") ||
							strings.Contains(line, `"msg":"`+msg+`","quota-name":"v3-applier","quota-size-bytes":`+lines[len(lines)-1]+"}")
					}
					if !found {
						c.Errorf("no line %q\n%s", msg, c.Server.Log())
					}
				}
			}, "--quota-backend-bytes="+quota)
		})
	}
}

// without runs a program with at most 64 KiB of locked memory, and without the capability that lifts the limit.
func without(program string) []string {
	shell := []string{"sh", "-c", `ulimit -l 64 && exec "$@"`, "sh"}
	if os.Geteuid() == 0 {
		shell = append(shell, "setpriv", "--inh-caps=-all", "--bounding-set=-all")
	}
	return append(shell, program)
}

func TestMemoryIsLockedOrTheStartIsRefused(t *testing.T) {
	etcd, etched := EachAlone(t, func(t *testing.T, kind Kind) string {
		run := Refused(t, kind, without, "--memory-mlock", "--listen-client-urls", "http://<client>", "--advertise-client-urls", "http://<client>",
			"--listen-peer-urls", "http://<peer>", "--initial-advertise-peer-urls", "http://<peer>", "--initial-cluster", "default=http://<peer>")
		if !strings.Contains(run.Output, "mlock error: cannot allocate memory") {
			t.Errorf("%s", run.Output)
		}
		return fmt.Sprint("exit code ", run.Code)
	})
	require.Equal(t, etcd, etched)
}

// mayLock is whether no limit counts for the memory that a process of this user locks.
func mayLock(t *testing.T) bool {
	const memlock, most = 8, 64 << 20 // RLIMIT_MEMLOCK is not among syscall's names.
	var limit syscall.Rlimit
	require.NoError(t, syscall.Getrlimit(memlock, &limit))
	if limit.Cur == ^uint64(0) || limit.Cur > most {
		return limit.Cur == ^uint64(0)
	}
	memory, err := syscall.Mmap(-1, 0, int(limit.Cur)+1<<20, syscall.PROT_READ|syscall.PROT_WRITE, syscall.MAP_ANON|syscall.MAP_PRIVATE)
	require.NoError(t, err)
	defer func() { _ = syscall.Munmap(memory) }()
	return syscall.Mlock(memory) == nil
}

func TestTheSystemSaysThatMemoryIsLocked(t *testing.T) {
	if !mayLock(t) {
		t.Skip("[needs root] for CAP_IPC_LOCK or an unlimited RLIMIT_MEMLOCK")
	}
	OnBoth(t, func(c *Case) {
		// The store's file and what it is kept in have grown since the start.
		for i := range 100 {
			c.Put(fmt.Sprint("large", i), strings.Repeat("v", 100_000))
		}
		status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", c.Server.Pid()))
		require.NoError(c, err)
		locked := 0
		for _, line := range strings.Split(string(status), "\n") {
			_, _ = fmt.Sscanf(line, "VmLck: %d kB", &locked)
		}
		if locked < 10_000 {
			c.Errorf("%d kB are locked\n%s", locked, status)
		}
	}, "--memory-mlock")
}

func TestTheInitDaemonIsToldWhenTheMemberServes(t *testing.T) {
	etcd, etched := EachAlone(t, func(t *testing.T, kind Kind) string {
		path := filepath.Join(t.TempDir(), "notify")
		daemon, err := net.ListenUnixgram("unixgram", &net.UnixAddr{Name: path, Net: "unixgram"})
		require.NoError(t, err)
		defer daemon.Close()
		server := StartIn(t, kind, []string{"NOTIFY_SOCKET=" + path})
		_ = daemon.SetReadDeadline(time.Now().Add(Deadline))
		said := make([]byte, 100)
		length, err := daemon.Read(said)
		if err != nil {
			t.Fatalf("nothing was said: %v\n%s", err, server.Log())
		}
		Eventually(t, "the line after it", func() bool {
			return strings.Contains(server.Log(), "successfully notified init daemon")
		})
		server.Stop(t)
		_ = daemon.SetReadDeadline(time.Now().Add(100 * time.Millisecond))
		more, _ := daemon.Read(make([]byte, 100))
		return fmt.Sprintf("%q, then %d bytes more", said[:length], more)
	})
	require.Equal(t, etcd, etched)
	if !strings.Contains(etcd, "READY=1") {
		t.Error(etcd)
	}
}

func TestANotifySocketThatIsNotThereKeepsNobodyFromServing(t *testing.T) {
	EachAlone(t, func(t *testing.T, kind Kind) string {
		server := StartIn(t, kind, []string{"NOTIFY_SOCKET=" + filepath.Join(t.TempDir(), "nobody")})
		Eventually(t, "the error", func() bool {
			return strings.Contains(server.Log(), "failed to notify systemd for readiness")
		})
		return ""
	})
}

// Limits out of the ordinary are no reason not to start, but said.
func TestLimitsOutOfTheOrdinaryAreWarnedOf(t *testing.T) {
	OnBoth(t, func(c *Case) {
		for _, text := range []string{"exceeded recommended request limit", "quota exceeds the maximum value",
			"use default bcrypt cost instead of the invalid given cost"} {
			logged(c, text)
		}
		c.Put("large", strings.Repeat("v", 11<<20))
		c.Everything("it is there")
	}, "--max-request-bytes", "20971520", "--quota-backend-bytes", "99999999999", "--bcrypt-cost", "99")
}

// Packages of etcd keep their data in /var/lib/etcd/default. On /var/lib/etcd, etcd logs a warning and begins with an empty store.
func TestNoEmptyStoreIsMadeAboveAnotherOne(t *testing.T) {
	t.Parallel()
	server := Start(t, Etched)
	server.Stop(t)
	above := filepath.Dir(server.DataDir)
	run := Refused(t, Etched, nil, "--data-dir="+above, "--listen-client-urls=http://<client>", "--advertise-client-urls=http://<client>",
		"--listen-peer-urls=http://<peer>")
	if run.Code != 1 || !strings.Contains(run.Output, "start with --data-dir="+server.DataDir) {
		t.Errorf("exit code %d: %s", run.Code, run.Output)
	}
	if _, err := os.Stat(filepath.Join(above, "member")); err == nil {
		t.Error("the refused start has left files, which are in the way of those who move the data there")
	}
}
