package ctl

// Runs generated command lines with etcdutl and etchedutl, and compares their exit codes and effects.

import (
	"bytes"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etched.local/compat-tests/support/cmdline"
	"etched.local/compat-tests/support/harness"
)

// lineOutcome is what a command line did.
type lineOutcome struct {
	code int
	// effect describes the work of a command that succeeded. It is empty if the command only printed its help.
	effect string
	output string
}

// compareLines runs `count` generated lines with both programs. Outside the gate, it runs more, and the boundary values.
// `isAccepted` recognises the documented differences.
func compareLines(t *testing.T, command cmdline.Command, count int,
	run func(harness.Kind, cmdline.Line) lineOutcome, isAccepted func(etcd, etched lineOutcome) bool,
) {
	t.Helper()
	require.NotEmpty(t, command.Flags, "the layout of etcd's help has changed")
	random := rand.New(rand.NewPCG(harness.Seed(t), uint64(len(command.Flags))))
	lines := harness.GateOrAll(nil, command.Boundaries())
	for range count * harness.GateOrAll(1, 4) {
		lines = append(lines, command.Generate(random))
	}
	var effective, accepted int
	for _, line := range lines {
		etcd := run(harness.Etcd, line)
		etched := run(harness.Etched, line)
		switch {
		case etcd.code == etched.code && etcd.effect == etched.effect:
			if etcd.effect != "" {
				effective++
			}
		case isAccepted(etcd, etched):
			accepted++
			t.Logf("%v: exit codes %d and %d", line, etcd.code, etched.code)
		default:
			t.Errorf("%v\netcd:   %v\netched: %v", line, etcd, etched)
		}
	}
	t.Logf("%v: %d lines, %d with equal effects, %d accepted differences", command.Words, len(lines), effective, accepted)
	require.NotZero(t, effective)
}

func (o lineOutcome) String() string {
	if o.effect != "" {
		return o.effect
	}
	return fmt.Sprintf("exit code %d, %q", o.code, o.output[max(0, len(o.output)-300):])
}

// memberFiles returns the data directory and the WAL directory that exist below `dir`, relative to it.
func memberFiles(t *testing.T, dir string) (data, wal string) {
	t.Helper()
	require.NoError(t, fs.WalkDir(os.DirFS(dir), ".", func(path string, _ fs.DirEntry, err error) error {
		if parent, found := strings.CutSuffix(path, "/member/snap/db"); found {
			data = parent
		} else if strings.HasSuffix(path, ".wal") {
			wal = filepath.Dir(path)
		}
		return err
	}))
	return data, wal
}

// restoredMember serves what was restored below `dir`, and describes its place, its identity and its revision.
func restoredMember(t *testing.T, kind harness.Kind, dir string) string {
	t.Helper()
	data, wal := memberFiles(t, dir)
	if wal == "" {
		return ""
	}
	c := sourceOf(t, kind, "--data-dir", filepath.Join(dir, data), "--wal-dir", filepath.Join(dir, wal),
		"--heartbeat-interval=10", "--election-timeout=50")
	defer c.Server.Kill()
	keys, err := c.KV.Range(t.Context(), &pb.RangeRequest{Key: []byte("apple")})
	require.NoError(t, err)
	return fmt.Sprintln(data, wal, keys.Header.ClusterId, keys.Header.MemberId, keys.Header.Revision, keys.Count)
}

// runToolLine runs the line in a directory that has the snapshot as `file`, and as the database of the data directory `d`.
func runToolLine(t *testing.T, snapshot []byte, kind harness.Kind, line cmdline.Line) lineOutcome {
	t.Helper()
	dir := t.TempDir()
	defer os.RemoveAll(dir)
	database := filepath.Join(dir, "d/member/snap/db")
	require.NoError(t, os.MkdirAll(filepath.Dir(database), 0o700))
	require.NoError(t, os.WriteFile(database, snapshot, 0o600))
	require.NoError(t, os.WriteFile(filepath.Join(dir, "file"), snapshot, 0o600))
	command := exec.CommandContext(t.Context(), harness.Binary(string(kind)+"utl"), line.Args...)
	command.Dir = dir
	command.Env = append([]string{"TMPDIR=" + dir}, line.Env...)
	stdout, stderr, code := harness.Execute(t, command)
	outcome := lineOutcome{code: code, output: stdout + stderr}
	if outcome.code != 0 || strings.Contains(outcome.output, "Usage:\n") {
		return outcome
	}
	after, err := os.ReadFile(database)
	require.NoError(t, err)
	require.NoError(t, os.RemoveAll(filepath.Join(dir, "d")))
	text, _, _ := strings.Cut(strings.ReplaceAll(stdout, "etchedutl", "etcdutl"), "etched version")
	if strings.HasPrefix(text, "# bash completion") {
		text = "a script for bash"
	}
	outcome.effect = fmt.Sprintf("%q, d changed: %v, %s", text, !bytes.Equal(after, snapshot), restoredMember(t, kind, dir))
	return outcome
}

// findsOtherCommand recognises the lines in which etcdutl finds no command to run, because it skips the word after a
// switch, and all words after `--`. etchedutl runs the command, or reports that it is unknown.
func findsOtherCommand(etcd, _ lineOutcome) bool {
	return strings.Contains(etcd.output, "Available Commands:") || strings.Contains(etcd.output, "unknown command")
}

func TestGeneratedCommandLinesBehaveLikeEtcdutl(t *testing.T) {
	t.Parallel()
	// `s` is also short for a command, and `status` is one of etchedutl.
	directories := []string{"out", "s", "snapshot", "restore", "status", "a=b", "-x", "--", "a b"}
	harness.WithNames(t, func(*harness.Names) {
		snapshot, err := os.ReadFile(snapshotOf(&Case{Case: &harness.Case{T: t}}, harness.Etcd))
		require.NoError(t, err)
		for _, command := range []cmdline.Command{
			{Words: []string{"snapshot", "restore"}, Positionals: []string{"file"}, Bases: []string{
				"data-dir=out", "data-dir=s skip-hash-check=true", "bump-revision=1000 mark-compacted=true",
				"name=m initial-cluster=m=http://127.0.0.1:1 initial-advertise-peer-urls=http://127.0.0.1:1",
			}},
			{Words: []string{"snapshot", "status"}, Positionals: []string{"file"}},
			{Words: []string{"hashkv"}, Positionals: []string{"file"}, Bases: []string{"", "rev=100"}},
			{Words: []string{"defrag"}, Bases: []string{"data-dir=d"}},
			{Words: []string{"completion"}, Positionals: []string{"bash"}},
			{Words: []string{"version"}},
		} {
			help, _, _ := execute(t, "etcdutl", slices.Concat(command.Words, []string{"--help"})...)
			command.Flags = cmdline.CobraFlags(help)
			command.Variables = "ETCDCTL_"
			command.Values = map[string][]string{
				"write-out": {"simple", "json", "fields", "table", "protobuf"},
				"data-dir":  directories, "wal-dir": {"wal", "version"}, "initial-cluster-token": directories,
			}
			run := func(kind harness.Kind, line cmdline.Line) lineOutcome { return runToolLine(t, snapshot, kind, line) }
			compareLines(t, command, 10+3*len(command.Flags), run, findsOtherCommand)
		}
	})
}
