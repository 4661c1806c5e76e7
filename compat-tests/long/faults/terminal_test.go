package faults

// The operator's terminal: `etchedutl status`, and a shell for the commands that it advises.

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/stretchr/testify/require"

	"etched.local/compat-tests/support/harness"
	"etched.local/compat-tests/support/process"
)

type finding struct{ ID, Member, Peer, Advice, Command string }

func (f finding) advisesWait() bool { return strings.HasSuffix(f.Command, "etchedutl status --wait") }

type memberState struct{ Name, State string }

type statusReport struct {
	Members            []memberState
	Findings           []finding
	exitCode           int
	startTime, endTime time.Time
	isOverloaded       bool
}

// isOverloaded is whether processes queue for the CPUs of this machine. Then any member may really be slow.
func isOverloaded() bool {
	var load float64
	text, _ := os.ReadFile("/proc/loadavg")
	_, _ = fmt.Sscan(string(text), &load)
	return load > 2*float64(runtime.NumCPU())
}

// unexplained returns the findings that the load of the machine does not explain.
func (r statusReport) unexplained() []finding {
	return slices.DeleteFunc(slices.Clone(r.Findings), func(f finding) bool {
		// A member in this state has not responded at all.
		isSilent := slices.Contains(r.Members, memberState{f.Member, "slow"})
		return r.isOverloaded && strings.HasSuffix(f.ID, "-slow") && !isSilent
	})
}

// isQuiet is whether the report says healthy, or has only findings that the load explains.
func (r statusReport) isQuiet() bool {
	return len(r.unexplained()) == 0 && r.exitCode == 2*min(1, len(r.Findings))
}

// stubScripts replace the programs that need a real machine. The shell's PATH has nothing that could change this one.
var stubScripts = map[string]string{
	"ssh":        `export MACHINE="${1#*@}"; shift; eval "$*"`,
	"sudo":       `exec "$@"`,
	"systemctl":  `if [ "$2" = is-enabled ]; then [ "$3" = etched ]; else echo "$MACHINE $*" >> requests; fi`,
	"journalctl": `[ "$1 $2" = "-u etched" ] && shift $(($# - 2)) && [ "$1" = -n ] && tail -n "$2" "$MACHINE.log"`,
	// These only show a load, and would show that of all clusters.
	"iostat": "true", "vmstat": "true", "ss": "true",
}

type terminal struct {
	*cluster
	directory  string
	transcript process.Log
}

func newTerminal(c *cluster) *terminal {
	term := &terminal{cluster: c, directory: c.t.TempDir()}
	for name, script := range stubScripts {
		// A child of a fork in another goroutine could keep the file open, and then it could not be executed.
		run(c.t, "#!/bin/sh\n"+script+"\n", "sh", "-c", `cat > "$0" && chmod +x "$0"`, term.path(name))
	}
	for name, program := range map[string]string{"etchedutl": harness.Binary("etchedutl"), "df": "df", "tail": "tail"} {
		path, err := exec.LookPath(program)
		require.NoError(c.t, err)
		path, err = filepath.Abs(path)
		require.NoError(c.t, err)
		require.NoError(c.t, os.Symlink(path, term.path(name)))
	}
	c.t.Cleanup(func() { c.save("terminal.log", term.transcript.String()) })
	return term
}

func (term *terminal) path(name string) string { return filepath.Join(term.directory, name) }

// shell runs a line on the machine with this name, and returns its standard output and exit code.
func (term *terminal) shell(ctx context.Context, machine, line string) ([]byte, int) {
	// The longest command is a backup, which runs beside two steps.
	ctx, cancel := context.WithTimeout(ctx, 3*stepDeadline)
	defer cancel()
	var stderr strings.Builder
	command := exec.CommandContext(ctx, "sh", "-c", line)
	command.Dir, command.Stderr = term.directory, &stderr
	command.Env = []string{"PATH=" + term.directory, "MACHINE=" + machine, "ETCDCTL_ENDPOINTS=" + strings.Join(term.endpoints(), ",")}
	if term.row.hasPassword {
		command.Env = append(command.Env, "ETCDCTL_USER="+term.user.name, "ETCDCTL_PASSWORD="+term.user.password)
	}
	command.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	command.Cancel = func() error { return syscall.Kill(-command.Process.Pid, syscall.SIGKILL) }
	start := time.Since(term.faultStart)
	output, err := command.Output()
	fmt.Fprintf(&term.transcript, "%.1f s to %.1f s %s$ %s\n%s%serror: %v\n\n", start.Seconds(),
		time.Since(term.faultStart).Seconds(), machine, line, output, stderr.String(), err)
	return output, command.ProcessState.ExitCode()
}

func (term *terminal) status(ctx context.Context) statusReport {
	report := statusReport{startTime: time.Now()}
	output, code := term.shell(ctx, "", "etchedutl status -w json")
	if err := json.Unmarshal(output, &report); err != nil && ctx.Err() == nil {
		term.t.Errorf("status has exited with %d, and printed no report: %v", code, err)
	}
	report.exitCode, report.endTime, report.isOverloaded = code, time.Now(), isOverloaded()
	return report
}

func (m *member) hostNames() []string {
	return []string{m.Name, m.address("clients"), m.address("peers")}
}

// runAdvice runs the command of a finding on the machine of its member.
func (term *terminal) runAdvice(f finding) error {
	for _, m := range term.members {
		for _, name := range m.hostNames() {
			if err := os.WriteFile(term.path(name+".log"), []byte(m.log.Tail(1000)+"\n"), 0o600); err != nil {
				return err
			}
		}
	}
	if _, code := term.shell(term.t.Context(), f.Member, f.Command); code != 0 {
		return fmt.Errorf("`%s` has exited with %d", f.Command, code)
	}
	return nil
}

// actAsSystemd does what the commands have asked of systemctl.
func (term *terminal) actAsSystemd() {
	requests, err := os.ReadFile(term.path("requests"))
	require.NoError(term.t, err, "no advice has called systemctl")
	for request := range strings.Lines(string(requests)) {
		machine, args, _ := strings.Cut(strings.TrimSpace(request), " ")
		i := slices.IndexFunc(term.members, func(m *member) bool { return slices.Contains(m.hostNames(), machine) })
		require.NotEqual(term.t, -1, i, "no machine is called %q", machine)
		require.Contains(term.t, []string{"start etched", "restart etched"}, args)
		m := term.members[i]
		if args == "restart etched" {
			m.process.Signal(syscall.SIGTERM)
			m.process.Signal(syscall.SIGCONT)
			require.True(term.t, m.process.Wait(stepDeadline), "%s does not exit on SIGTERM", m.Name)
		}
		m.start()
	}
}
