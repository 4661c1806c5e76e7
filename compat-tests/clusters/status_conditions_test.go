package clusters

import (
	"crypto/rand"
	"crypto/x509"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	. "etched.local/compat-tests/support/harness"
)

func (c statusCommand) requireSettled() statusReport {
	c.t.Helper()
	report := c.run("--wait=2m", "--command-timeout=20s")
	require.Zero(c.t, report.code)
	return report
}

// requireBlocking requires a finding that also makes --wait fail.
func (c statusCommand) requireBlocking(want string) statusFinding {
	c.t.Helper()
	finding := c.awaitFindings(2, want)
	require.NotZero(c.t, c.run("--wait=1s").code)
	return finding
}

func TestStatusReportsRepeatedCrashesUntilGracefulRestart(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	s := Start(t, Etched)
	status := statusVia(t, s)
	for range 3 {
		status.requireSettled()
		s.Kill()
		s.Restart(t)
	}
	status.requireBlocking("crashes-repeated")
	s.Stop(t)
	require.NoFileExists(t, filepath.Join(s.DataDir, "member", "running"))
	s.Restart(t)
	require.Regexp(t, `"uptimeSeconds":\d`, status.requireSettled().output)
}

func TestStatusReportsFiveLeaderCrashes(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, threeEtched).Members
	for range 5 {
		s := leader(t, members)
		s.Kill()
		s.Restart(t)
	}
	statusVia(t, members[0]).requireBlocking("crashes-repeated")
}

func TestStatusReportsEtcd35MemberInNewerCluster(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, threeEtched).Members
	old, status := members[2], statusVia(t, members[0])
	Within(t, time.Minute, "the cluster version", func() bool {
		response, err := client(t, old).Status(soon(t), old.URL())
		return err == nil && response.StorageVersion == "3.7.0"
	})
	old.Stop(t)
	converted := old.DataDir + ".etcd"
	RunTool(t, "etchedutl", "migrate", "--to=etcd-3.5", "--data-dir", old.DataDir, "--out-dir", converted)
	old.Kind, old.DataDir = "etcd-3.5", converted
	old.Restart(t)
	status.requireBlocking("version-too-old m2")
}

//test:long
func TestStatusPassesDuringRollingRestartOfFiveLeaders(t *testing.T) {
	EachKind(t, []Kind{Etched, Etcd}, func(t *testing.T, kind Kind) {
		members := StartCluster(t, slices.Repeat([]Kind{kind}, 5)).Members
		for _, s := range members {
			lead(t, members, s)
			s.Stop(t)
			s.Restart(t)
			require.NotContains(t, statusVia(t, s).requireSettled().output, "crashes-repeated")
		}
	})
}

func TestStatusReportsFourthRestartOfOneMember(t *testing.T) {
	EachKind(t, []Kind{Etched, Etcd}, func(t *testing.T, kind Kind) {
		members := StartCluster(t, []Kind{Etched, Etched, kind}).Members
		status := statusVia(t, members[0])
		for range 4 {
			status.requireSettled()
			if kind == Etcd {
				members[2].Kill()
			} else {
				members[2].Stop(t)
			}
			members[2].Restart(t)
		}
		status.await("the note", func(report statusReport) bool { return report.hasNote("restarts-repeated", "m2") })
		status.requireSettled()
		status.healthy()
	})
}

//test:long
func TestStatusPassesDuringRepeatedRollingRestarts(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, []Kind{Etched, Etched, Etcd}).Members
	for range 4 {
		for _, s := range members {
			s.Stop(t)
			s.Restart(t)
			require.NotContains(t, statusVia(t, s).requireSettled().output, "-repeated")
		}
		slices.Reverse(members)
	}
}

func TestStatusDoesNotReportPowerFailureAsCrashLoop(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, threeEtched, StableLeader).Members
	killAll(members...)
	RestartAll(t, members)
	status := statusVia(t, members[0])
	status.requireSettled()
	for _, s := range members {
		lead(t, members, s)
	}
	require.NotContains(t, status.requireSettled().output, "crashes-repeated")
}

func TestStatusIgnoresRequestedLeaderTransfers(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, threeEtched, StableLeader).Members
	for _, s := range slices.Repeat(members, 2) {
		lead(t, members, s)
	}
	require.NotContains(t, statusVia(t, members[0]).requireSettled().output, "leader-unstable")
}

func TestStatusDoesNotWarnOfLeaderTransfersByEtcd(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, []Kind{Etcd, Etcd, Etcd}, StableLeader).Members
	for _, s := range slices.Repeat(members, 2) {
		lead(t, members, s)
	}
	for _, finding := range statusVia(t, members[0]).requireSettled().Findings {
		require.NotEqual(t, "leader-unstable", finding.ID)
	}
}

func TestStatusDetectsFrozenMemberEvenWhenCPUStarved(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, threeEtched).Members
	signal(t, members[2], syscall.SIGSTOP)
	defer members[2].Kill()
	statusVia(t, members[0]).awaitFindings(2, "member-hangs m2")
	WithinSlowly(t, 2*time.Minute, "the finding", func() bool {
		var output strings.Builder
		command := exec.CommandContext(t.Context(), Binary("etchedutl"), "status", "--endpoints="+members[0].Client)
		command.Stdout = &output
		require.NoError(t, command.Start())
		go func() {
			for command.Process.Signal(syscall.SIGSTOP) == nil {
				time.Sleep(200 * time.Millisecond)
				_ = command.Process.Signal(syscall.SIGCONT)
				time.Sleep(60 * time.Millisecond)
			}
		}()
		_ = command.Wait()
		return strings.Contains(output.String(), "member-hangs")
	})
}

func TestStatusReportsForceNewClusterOnlyWithOtherMembers(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	cluster := StartCluster(t, []Kind{Etched})
	first, second := cluster.Members[0], cluster.Prepare(t, Etched)
	status := statusVia(t, first)
	first.Stop(t)
	first.RestartWith(t, "--force-new-cluster")
	status.requireSettled()
	addManually(t, first, second, true)
	cluster.Join(t, second)
	require.Contains(t, status.requireBlocking("force-new-cluster m0").Advice, "restart that member directly")
	first.Stop(t)
	first.Restart(t)
	status.requireSettled()
}

func TestStatusDistinguishesMistakenForceNewClusterFromRecovery(t *testing.T) {
	EachKind(t, []Kind{Etched, Etcd}, func(t *testing.T, kind Kind) {
		members := StartCluster(t, []Kind{Etched, kind, kind}).Members
		status := statusVia(t, members[0])
		members[0].Stop(t)
		members[0].RestartWith(t, "--force-new-cluster")
		status.requireBlocking("members-forced-out m0")
		members[0].Stop(t)
		members[0].Restart(t)
		status.requireSettled()

		members = StartCluster(t, []Kind{Etched, kind, kind}).Members
		killAll(members...)
		members[0].RestartWith(t, "--force-new-cluster")
		statusVia(t, members[0]).requireSettled()
	})
}

func TestStatusReportsOldMembersThatReturnAfterRecovery(t *testing.T) {
	EachKind(t, []Kind{Etched, Etcd}, func(t *testing.T, kind Kind) {
		members := StartCluster(t, []Kind{Etched, kind, kind}).Members
		first, old, status := members[0], members[1:], statusVia(t, members[0])
		setKey(t, first, "old")
		killAll(members...)
		recovered := filepath.Join(t.TempDir(), "data")
		RunTool(t, "etchedutl", "recover", first.DataDir, "--apply", "--data-dir", recovered, "--name=m0",
			"--initial-cluster=m0="+first.PeerURL(), "--initial-advertise-peer-urls="+first.PeerURL(), "--initial-cluster-token=new")
		first.DataDir = recovered
		first.Restart(t)
		status.healthy()

		RestartAll(t, old)
		status.awaitFindings(2, "contacted-by-other-cluster m0")
		require.Zero(t, status.run("--wait=1m").code)

		killAll(old...)
		status.healthy()
	})
}

func TestStatusReportsMissingDataFileUntilRestored(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	s := Start(t, Etched)
	status := statusVia(t, s)
	_, err := client(t, s).Defragment(t.Context(), s.URL())
	require.NoError(t, err)
	require.NotContains(t, status.run().output, "file-gone")
	for _, name := range []string{"snap/db", "wal/0000000000000000-0000000000000000.wal"} {
		file := filepath.Join(s.DataDir, "member", name)
		require.NoError(t, os.Rename(file, file+".moved"))
		status.requireBlocking("file-gone")
		Within(t, time.Minute, "the path in the log", func() bool {
			return slices.ContainsFunc(s.Lines("a data file is gone"), func(line LogLine) bool { return line["path"] == file })
		})
		require.NoError(t, os.Rename(file+".moved", file))
		status.requireSettled()
	}
}

func TestSnapshotSaveRescuesDataAfterFilesAreDeleted(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	s := Start(t, Etched)
	put(t, client(t, s), "k", "v")
	for _, name := range []string{"snap/db", "wal/0000000000000000-0000000000000000.wal"} {
		require.NoError(t, os.Remove(filepath.Join(s.DataDir, "member", name)))
	}
	require.Contains(t, statusVia(t, s).requireBlocking("file-gone").Advice, "snapshot save")
	snapshot := filepath.Join(t.TempDir(), "snapshot.db")
	RunTool(t, "etcdctl", "snapshot", "save", snapshot, "--endpoints="+s.Client)
	s.Kill()
	require.NoError(t, os.RemoveAll(s.DataDir))
	RunTool(t, "etchedutl", "snapshot", "restore", snapshot, "--data-dir="+s.DataDir)
	s.Restart(t)
	response, err := client(t, s).Get(t.Context(), "k")
	require.NoError(t, err)
	require.EqualValues(t, 1, response.Count)
}

func TestStatusPassesWithUnusedExpiredCertificate(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	pair := NewAuthority(t).SignChanged(t, func(c *x509.Certificate) {
		c.NotBefore = time.Now().Add(-2 * time.Hour)
		c.NotAfter = time.Now().Add(-time.Hour)
	})
	s := Start(t, Etched, "--peer-cert-file="+pair.CertFile, "--peer-key-file="+pair.KeyFile)
	require.Contains(t, statusVia(t, s).requireSettled().output, "no advertised peer URL uses TLS")
}

func TestStatusReportsMissingDirectoryUntilRestored(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	s := Start(t, Etched)
	status, directory := statusVia(t, s), filepath.Join(s.DataDir, "member", "snap")
	require.NoError(t, os.Rename(directory, directory+".moved"))
	require.Contains(t, status.run("--command-timeout=20s").output, `"id":"directory-gone"`)
	require.NoError(t, os.Rename(directory+".moved", directory))
	status.requireSettled()
}

func TestStatusReportsRejectedTokenAndUnusableJWTKeys(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	rightKey, wrongKey, key := filepath.Join(t.TempDir(), "key"), filepath.Join(t.TempDir(), "key"), rand.Text()
	write := func(path, key string) string {
		require.NoError(t, os.WriteFile(path, []byte(key), 0o600))
		return "--auth-token=jwt,sign-method=HS256,priv-key=" + path
	}
	members := StartCluster(t, threeEtched, "--bcrypt-cost=4", write(rightKey, key)).Members
	members[2].Stop(t)
	members[2].RestartWith(t, write(wrongKey, rand.Text()))
	RunTool(t, "etcdctl", "user", "add", "root:root", "--command-timeout=1m", "--endpoints="+members[0].Client)
	RunTool(t, "etcdctl", "auth", "enable", "--command-timeout=1m", "--endpoints="+members[0].Client)
	status := statusVia(t, members[0], "--user=root:root")
	require.Contains(t, status.requireBlocking("token-refused m2").Evidence, "invalid auth token")
	write(wrongKey, key)
	status.requireSettled()
	require.NoError(t, os.Rename(wrongKey, wrongKey+".moved"))
	status.awaitFindings(2, "token-keys-unusable m2")
	require.NoError(t, os.Rename(wrongKey+".moved", wrongKey))
	status.requireSettled()
}

func TestStatusReportsUnreachableGivenEndpoint(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, threeEtched).Members
	members[2].Stop(t)
	members[2].Launch(t, "--listen-client-urls=http://"+FreePort(t))
	statusVia(t, members[0], "--endpoints="+members[2].Client).awaitFindings(2, "client-port-unreachable m2")
}
