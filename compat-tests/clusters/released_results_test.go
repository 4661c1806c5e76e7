package clusters

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	. "etched.local/compat-tests/support/harness"
)

// Scripts depend on exit codes and finding IDs. Each file in this directory has the results of one release in fixed
// situations. To record a release, run this in compat-tests, with its etchedutl beside its server:
//
//	ETCHED_RECORD_NAMES=VERSION ./run --server PROGRAM --only ReleasedResult clusters
const releasedResults = "testdata/released"

// checkResult waits until observe returns what each release returned in this situation.
func checkResult(t *testing.T, situation string, observe func() string) {
	t.Helper()
	if version := os.Getenv("ETCHED_RECORD_NAMES"); version != "" {
		var result string
		WithinSlowly(t, 2*time.Minute, situation, func() bool {
			result = observe()
			return result == observe()
		})
		file, err := os.OpenFile(filepath.Join(releasedResults, version+".txt"), os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o644)
		require.NoError(t, err)
		defer file.Close()
		_, err = fmt.Fprintf(file, "%s: %s\n", situation, result)
		require.NoError(t, err)
		return
	}
	releases, err := filepath.Glob(filepath.Join(releasedResults, "*.txt"))
	require.NoError(t, err)
	want := map[string]bool{}
	for _, release := range releases {
		text, err := os.ReadFile(release)
		require.NoError(t, err)
		for line := range strings.SplitSeq(string(text), "\n") {
			if result, isFound := strings.CutPrefix(line, situation+": "); isFound {
				want[result] = true
			}
		}
	}
	require.Len(t, want, 1, "the recorded results of: %s", situation)
	WithinSlowly(t, 2*time.Minute, fmt.Sprint(situation, want), func() bool { return want[observe()] })
}

// hasReleasedResult checks the exit code and the IDs, except those that a busy machine causes.
func (c statusCommand) hasReleasedResult(situation string, flags ...string) {
	c.t.Helper()
	ids := func(findings []statusFinding) (result []string) {
		for _, f := range findings {
			if f.isFault() {
				result = append(result, f.ID)
			}
		}
		slices.Sort(result)
		return result
	}
	checkResult(c.t, strings.Join(append([]string{"status"}, flags...), " ")+", "+situation, func() string {
		report := c.run(flags...)
		if report.code == 2 && len(report.Findings) > 0 && ids(report.Findings) == nil {
			report.code = 0
		}
		return fmt.Sprintf("exit %d, findings %v, notes %v", report.code, ids(report.Findings), ids(report.Notes))
	})
}

func TestReleasedResultsForFailedMembersAreStable(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, threeEtched).Members
	status := statusVia(t, members[0])
	status.hasReleasedResult("three members serve")
	signal(t, members[2], syscall.SIGSTOP)
	status.hasReleasedResult("one of three is frozen")
	for i, situation := range []string{"one of three is down", "two of three are down", "all are down"} {
		members[2-i].Kill()
		status.hasReleasedResult(situation)
		status.hasReleasedResult(situation, "--wait=1s")
	}
}

func TestReleasedResultsForLearnersAreStable(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	for _, voters := range []int{2, 3} {
		cluster := StartCluster(t, threeEtched[:voters], noStrictReconfig)
		status, learner := statusVia(t, cluster.Members[0]), cluster.Prepare(t, Etched)
		addManually(t, cluster.Members[0], learner, true)
		status.hasReleasedResult(fmt.Sprint(voters, " voters and an unstarted learner"))
		cluster.Join(t, learner)
		status.hasReleasedResult(fmt.Sprint(voters, " voters and a learner"))
		status.hasReleasedResult(fmt.Sprint(voters, " voters and a learner"), "--wait=1s")
		killAll(cluster.Members...)
	}
}

func TestReleasedResultsForSingleServerAreStable(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	s, other := Start(t, Etched), Start(t, Etched)
	statusVia(t, Start(t, Etched, "--unsafe-no-fsync")).hasReleasedResult("fsync is off")
	statusVia(t, s, "--endpoints="+other.Client).hasReleasedResult("two clusters")
	other.Kill()
	statusVia(t, s, "--endpoints="+other.Client).hasReleasedResult("a further endpoint is down")
	for _, alarm := range []pb.AlarmType{pb.AlarmType_NOSPACE, pb.AlarmType_CORRUPT} {
		request := &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: id(t, s), Alarm: alarm}
		_, err := pb.NewMaintenanceClient(s.Dial(t)).Alarm(t.Context(), request)
		require.NoError(t, err)
		statusVia(t, s).hasReleasedResult(alarm.String() + " is added")
	}
}

func TestReleasedResultsForInvalidCommandsAreStable(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	for _, line := range []string{
		"etched --no-such-flag", "etched --config-file missing", "etchedutl no-such-command",
		"etchedutl status extra --endpoints unix://missing", "etchedutl status -w fields --endpoints unix://missing",
		"etchedutl snapshot status", "etchedutl snapshot status missing", "etchedutl snapshot restore missing",
		"etchedutl defrag --data-dir missing", "etchedutl hashkv missing", "etchedutl recover missing",
	} {
		args := strings.Fields(line)
		program, err := filepath.Abs(Binary(args[0]))
		require.NoError(t, err)
		checkResult(t, line, func() string {
			command := exec.CommandContext(t.Context(), program, args[1:]...)
			command.Dir = t.TempDir()
			require.Error(t, command.Run())
			return fmt.Sprint("exit ", command.ProcessState.ExitCode())
		})
	}
}
