package clusters

import (
	"bufio"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	. "etched.local/compat-tests/support/harness"
	"etched.local/compat-tests/support/process"
)

// tutorialStep is a command of the tutorial, with the output that the page shows for it.
type tutorialStep struct{ command, output string }

func tutorialSteps(t *testing.T, page string) (steps []tutorialStep) {
	t.Helper()
	for _, block := range regexp.MustCompile("(?ms)^```console\n(.*?)^```").FindAllStringSubmatch(manualPage(t, page), -1) {
		for _, text := range regexp.MustCompile(`(?m)^\$ `).Split(block[1], -1)[1:] {
			command, output, _ := strings.Cut(text, "\n")
			steps = append(steps, tutorialStep{command, output})
		}
	}
	require.NotEmpty(t, steps)
	return steps
}

// mayBeRepeated is whether the command only reads. A reader types slowly, so the test repeats such a command until the
// cluster or the backup has caught up.
func (step tutorialStep) mayBeRepeated() bool {
	return strings.HasPrefix(step.command, "etchedutl ") && step.output != "" && !strings.Contains(step.command, "--apply")
}

var (
	memberRow = regexp.MustCompile(`^m[123] +[0-9a-f]+ +(\w+) +(\w+) `)
	// Times, and the name, ID and port of the member that happened to be the leader.
	variableText = regexp.MustCompile(`\d{4}-\d\d-\d\dT[\d:.]+Z|\d+ s ago|\bm[123]\b|\b[0-9a-f]{12,16}\b|:\d*2379`)
)

// stableOutput removes what differs between runs. The table of members is reduced to its sorted roles and states.
func stableOutput(output string) []string {
	var lines, members []string
	for line := range strings.Lines(output) {
		if row := memberRow.FindStringSubmatch(line); row != nil {
			members = append(members, row[1]+" "+row[2])
		} else {
			lines = append(lines, strings.Join(strings.Fields(variableText.ReplaceAllString(line, "*")), " "))
		}
	}
	slices.Sort(members)
	return append(lines, members...)
}

// startTutorialShell returns a function that runs a command and returns its output. All commands share one shell.
func startTutorialShell(t *testing.T) func(command string) string {
	t.Helper()
	absolute := func(path string) string {
		path, err := filepath.Abs(path)
		require.NoError(t, err)
		return path
	}
	programs := t.TempDir()
	for _, name := range []string{"etched", "etchedutl", "etcdctl"} {
		require.NoError(t, os.Symlink(absolute(Binary(name)), filepath.Join(programs, name)))
	}
	shell := exec.Command("bash")
	shell.Dir = t.TempDir()
	shell.Env = []string{
		"PATH=" + programs + ":" + absolute("../../packaging") + ":" + os.Getenv("PATH"),
		"ETCHED_BIN=" + filepath.Join(programs, "etched"),
	}
	shell.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	run, err := process.StartDialogue(shell)
	require.NoError(t, err)
	killGroup := func() { _ = syscall.Kill(-run.Pid(), syscall.SIGKILL) }
	timeout := time.AfterFunc(3*time.Minute, killGroup)
	t.Cleanup(func() {
		timeout.Stop()
		killGroup()
		<-run.Exited()
	})
	lines := bufio.NewScanner(run.Output)
	return func(command string) string {
		const end = "end of the command"
		_, err := fmt.Fprintf(run.Input, "{ %s\n} </dev/null 2>&1; echo %s\n", command, end)
		require.NoError(t, err)
		var text strings.Builder
		for lines.Scan() && lines.Text() != end {
			text.WriteString(lines.Text() + "\n")
		}
		require.Equal(t, end, lines.Text(), "the shell ended during %s:\n%s", command, &text)
		return text.String()
	}
}

func TestTutorialCommandsWork(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	WithNames(t, func(*Names) {
		run := startTutorialShell(t)
		for _, step := range tutorialSteps(t, "TUTORIAL") {
			want := stableOutput(step.output)
			output := run(step.command)
			deadline := time.Now().Add(30 * time.Second)
			for step.mayBeRepeated() && !slices.Equal(want, stableOutput(output)) && time.Now().Before(deadline) {
				time.Sleep(200 * time.Millisecond)
				output = run(step.command)
			}
			require.Equal(t, want, stableOutput(output), "$ %s\n%s", step.command, output)
		}
	})
}

func TestReadmeWritesAKeyWithCurl(t *testing.T) {
	Needs(t, "curl")
	NeedsEtched(t)
	t.Parallel()
	server, steps := Start(t, Etched), tutorialSteps(t, "../README")
	require.Len(t, steps, 1)
	require.Contains(t, steps[0].command, "http://localhost:2379")
	curl := exec.Command("sh", "-c", strings.Replace(steps[0].command, "http://localhost:2379", server.URL(), 1))
	curl.Env = []string{"PATH=" + os.Getenv("PATH")}
	output, err := curl.Output()
	require.NoError(t, err)
	// The IDs depend on the ports.
	ids := regexp.MustCompile(`_id":"\d+`)
	require.JSONEq(t, ids.ReplaceAllString(steps[0].output, `_id":"`), ids.ReplaceAllString(string(output), `_id":"`))
	get(t, NewClient(t, clientv3.Config{Endpoints: []string{server.URL()}}), "greeting", "hello")
}
