package clusters

import (
	"crypto/rand"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	. "etched.local/compat-tests/support/harness"
)

type statusFinding struct{ ID, Member, Peer, Evidence, Advice, Command string }

type statusReport struct {
	CanLose         *int
	Findings, Notes []statusFinding
	code            int
	output          string
}

func (r statusReport) hasNote(id, member string) bool {
	return slices.ContainsFunc(r.Notes, func(f statusFinding) bool { return f.ID == id && f.Member == member })
}

// statusCommand runs `etchedutl status` with these flags.
type statusCommand struct {
	t     *testing.T
	flags []string
}

func statusVia(t *testing.T, s *Server, flags ...string) statusCommand {
	return statusCommand{t, append(flags, "--endpoints="+s.Client)}
}

func (c statusCommand) run(flags ...string) (report statusReport) {
	c.t.Helper()
	command := exec.CommandContext(c.t.Context(), Binary("etchedutl"), slices.Concat([]string{"status", "-w=json"}, c.flags, flags)...)
	output, err := command.Output()
	require.NoError(c.t, json.Unmarshal(output, &report), "%v", err)
	report.code, report.output = command.ProcessState.ExitCode(), string(output)
	c.t.Logf("exit code %d: %+v", report.code, report.Findings)
	return report
}

func (c statusCommand) await(description string, condition func(statusReport) bool) (report statusReport) {
	c.t.Helper()
	start := time.Now()
	WithinSlowly(c.t, 2*time.Minute, description, func() bool {
		// On a busy machine, each attempt gives the members more time.
		report = c.run(fmt.Sprint("--command-timeout=", (time.Since(start) / 2).Round(time.Second)))
		return condition(report)
	})
	return report
}

// awaitFindings waits for a report with this exit code and these findings, each as "ID" or "ID MEMBER".
// It returns the last one.
func (c statusCommand) awaitFindings(code int, want ...string) (finding statusFinding) {
	c.t.Helper()
	c.await(fmt.Sprint(code, want), func(report statusReport) bool {
		for _, text := range want {
			i := slices.IndexFunc(report.Findings, func(f statusFinding) bool { return text == f.ID || text == f.ID+" "+f.Member })
			if i < 0 {
				return false
			}
			finding = report.Findings[i]
		}
		return report.code == code
	})
	return finding
}

// isFault is false for what may be true of any cluster on a busy or full machine.
func (f statusFinding) isFault() bool {
	return !strings.HasSuffix(f.ID, "-slow") && f.ID != "disk-low" && f.ID != "leader-unstable"
}

// healthy waits until nothing is found, except what is true of a busy or full machine.
func (c statusCommand) healthy() statusReport {
	c.t.Helper()
	return c.await("no finding", func(report statusReport) bool {
		return report.code == min(2, 2*len(report.Findings)) && report.CanLose != nil && !slices.ContainsFunc(report.Findings, statusFinding.isFault)
	})
}

// runCommand runs the command of a finding, in a shell that is set up for this server.
func (f statusFinding) runCommand(t *testing.T, server *Server) {
	t.Helper()
	WithinSlowly(t, time.Minute, f.Command, func() bool {
		command := exec.CommandContext(t.Context(), "sh", "-c", strings.ReplaceAll(f.Command, "etcdctl", `"$0"`), Binary("etcdctl"))
		command.Env = append(os.Environ(), "ETCDCTL_ENDPOINTS="+server.Client)
		return command.Run() == nil
	})
}

func TestStatusFindsDeadAndFrozenMembersViaOneEndpoint(t *testing.T) {
	EachKind(t, []Kind{Etched, Etcd}, func(t *testing.T, kind Kind) {
		members := StartCluster(t, []Kind{kind, kind, kind}).Members
		status := statusVia(t, members[0])
		require.Equal(t, 1, *status.healthy().CanLose)
		members[2].Kill()
		require.Contains(t, status.awaitFindings(2, "member-down m2").Advice, "member remove")
		require.NotZero(t, status.run("--wait=1s").code)
		signal(t, members[1], syscall.SIGSTOP)
		require.NotContains(t, status.awaitFindings(3, "no-quorum", "member-hangs m1", "member-down m2").Advice, "member remove")
		signal(t, members[1], syscall.SIGCONT)
		members[2].Launch(t)
		settled := status.run("--wait", "--command-timeout=20s")
		require.Zero(t, settled.code)
		require.Equal(t, 1, *settled.CanLose)
	})
}

func TestStatusReportsPartitionedMemberAndHungDisk(t *testing.T) {
	t.Parallel()
	members, cutOff := startPartitionable(t, threeEtched...)
	status, reconnect := statusVia(t, members[2]), cutOff()
	status.awaitFindings(2, "member-cut-off m2")
	reconnect()
	status.healthy()
	lead(t, members, members[0])
	resume := sync.OnceFunc(hang(t, members[1], "log"))
	defer resume()
	put(t, client(t, members[0]), "k", "v")
	status.awaitFindings(2, "disk-hangs m1")
	resume()
	status.healthy()
}

//test:long
func TestStatusIsReadOnlyAndItsAdviceFixesFullStore(t *testing.T) {
	EachKind(t, []Kind{Etched, Etcd, "etcd-3.5", "etcd-3.6"}, func(t *testing.T, kind Kind) {
		s := Start(t, kind, "--quota-backend-bytes=4000000")
		status, c, value := statusVia(t, s), client(t, s), make([]byte, 100_000)
		status.healthy()
		put(t, c, "k", "v")
		before := committedIndex(t, s)
		status.healthy()
		require.Equal(t, before, committedIndex(t, s))
		Within(t, time.Minute, "a full store", func() bool {
			rand.Read(value)
			_, err := c.Put(soon(t), "k", string(value))
			return err != nil && strings.Contains(err.Error(), "space exceeded")
		})
		status.awaitFindings(3, "no-compaction", "alarm-nospace").runCommand(t, s)
		status.healthy()
		put(t, c, "k", "v")
	})
}

func TestStatusReportsMembershipProblems(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	cluster := StartCluster(t, []Kind{Etched})
	first, second := cluster.Members[0], cluster.Prepare(t, Etched)
	status := statusVia(t, first)
	addManually(t, first, second, true)
	status.awaitFindings(2, "member-not-started")
	cluster.Join(t, second)
	status.awaitFindings(2, "learner m1").runCommand(t, first)
	status.awaitFindings(2, "even-voters")
	require.Zero(t, status.run("--wait", "--command-timeout=20s").code)
	statusVia(t, Start(t, Etched), "--endpoints="+Start(t, Etched).Client).awaitFindings(2, "separate-clusters")
}

func TestStatusFailsOnBadPasswordAndDetectsLostQuorumWithoutLogin(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, threeEtched, "--bcrypt-cost=4").Members
	removedID := id(t, members[1])
	for _, line := range []string{"user add root:root", "user add plain:secret", "auth enable"} {
		RunTool(t, "etcdctl", append(strings.Fields(line), "--command-timeout=1m", "--endpoints="+members[0].Client)...)
	}
	status := statusVia(t, members[0], "--user=plain:secret")
	status.healthy()
	statusVia(t, members[0], "--user=plain:wrong").await("the reason", func(report statusReport) bool {
		require.NotZero(t, report.code)
		return strings.Contains(report.output, "check --user and --password")
	})
	killAll(members[1:]...)
	status.awaitFindings(3, "no-quorum", fmt.Sprintf("member-down %x", removedID))
	members[0].Kill()
	status.awaitFindings(5, "no-answer")
}

func TestStatusReportsMemberWithWrongOrExpiringCertificate(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	trustedCA, untrustedCA := NewAuthority(t), NewAuthority(t)
	serving := func(ca *Authority, days int) []string {
		pair := ca.SignChanged(t, func(c *x509.Certificate) { c.NotAfter = time.Now().AddDate(0, 0, days) })
		return []string{"--cert-file=" + pair.CertFile, "--key-file=" + pair.KeyFile,
			"--listen-client-urls=https://<client>", "--advertise-client-urls=https://<client>"}
	}
	members := StartCluster(t, threeEtched, append(serving(trustedCA, 365), peerCertificate(t, trustedCA)...)...).Members
	status := statusVia(t, members[0], "--cacert="+trustedCA.File)
	members[2].Kill()
	members[2].Launch(t, serving(untrustedCA, 365)...)
	require.Contains(t, status.awaitFindings(2, "client-certificate m2").Evidence, "certificate")
	members[2].Kill()
	members[2].Launch(t, append(serving(trustedCA, 5), peerCertificate(t, untrustedCA)...)...)
	status.awaitFindings(2, "peer-certificate m2", "renewal-missing m2", "certificate-expires m2")
}

func TestStatusWarnsOfShortLivedPeerCertOnlyNearExpiry(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	authority := NewAuthority(t)
	start := func(age time.Duration) statusCommand {
		pair := authority.SignChanged(t, func(c *x509.Certificate) {
			c.NotBefore = time.Now().Add(-age)
			c.NotAfter = c.NotBefore.Add(24 * time.Hour)
		})
		return statusVia(t, Start(t, Etched, "--peer-cert-file="+pair.CertFile, "--peer-key-file="+pair.KeyFile))
	}
	require.Contains(t, fmt.Sprint(start(time.Hour).healthy().Notes), "certificate-expires")
	start(23*time.Hour).awaitFindings(2, "certificate-expires")
}

func TestAdviceForStaleDataDirsDependsOnQuorum(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, threeEtched).Members
	first, status := members[0], statusVia(t, members[0])
	var putBack []func()
	for _, s := range members[1:] {
		s.Stop(t)
		putBack = append(putBack, copyData(t, s))
		s.Restart(t)
	}
	setKey(t, first, "newest")
	for _, s := range members[1:] {
		awaitProgressKnown(t, s, first)
	}
	putBack[0]()
	members[1].Launch(t)
	waiting := status.awaitFindings(2, "member-waiting m1")
	require.Contains(t, waiting.Evidence, "older_copy")
	require.Contains(t, waiting.Command, "member remove")
	requireStandby(t, members[1], waiting.Command[strings.Index(waiting.Command, "etcdctl member"):])

	putBack[1]()
	members[2].Launch(t)
	require.NotContains(t, status.awaitFindings(3, "no-quorum", "member-waiting m1", "member-waiting m2").Command, "member remove")
	requireStandby(t, members[2], "no quorum", "etchedutl recover")
	require.NotContains(t, fmt.Sprint(members[2].Lines(standbyLine)), "member remove")

	killAll(members...)
	recovered := filepath.Join(t.TempDir(), "data")
	RunTool(t, "etchedutl", "recover", first.DataDir, members[1].DataDir, members[2].DataDir, "--apply", "--data-dir", recovered,
		"--name=m0", "--initial-cluster=m0="+first.PeerURL(), "--initial-advertise-peer-urls="+first.PeerURL(), "--initial-cluster-token=new")
	first.DataDir = recovered
	first.Launch(t)
	requireAllServe(t, "newest", first)
	status.healthy()
}
