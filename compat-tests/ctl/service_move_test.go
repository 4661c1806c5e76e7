package ctl

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etched.local/compat-tests/support/harness"
)

// debianMachine runs the manual's commands with a temporary directory in place of /var/lib.
type debianMachine struct {
	t   *testing.T
	lib string
}

// Stand-ins for the commands that need root. `disable --now` ends the server in $SERVER, and waits for its lock in $STORE.
const rootCommands = `
chown() { :; }
systemctl() {
  case $1 in
    show) echo /dev/null ;;
    disable) kill $SERVER && flock $STORE true ;;
  esac
}
`

// documentedBlock returns a shell block below a heading of the manual. The first one has the index 0.
func documentedBlock(t *testing.T, page, heading string, index int) string {
	t.Helper()
	text, err := os.ReadFile("../../docs/" + page)
	require.NoError(t, err)
	_, section, found := strings.Cut(string(text), "# "+heading+"\n")
	require.True(t, found, heading)
	return regexp.MustCompile("(?s)```sh\n(.*?)```").FindAllStringSubmatch(section, -1)[index][1]
}

// run runs a script while `server` is the machine's service, and returns its output.
func (m debianMachine) run(script string, server *harness.Server) (string, error) {
	m.t.Helper()
	script = strings.NewReplacer("/var/lib", m.lib, "http://127.0.0.1:2379", server.URL(),
		"etchedutl ", harness.Binary("etchedutl")+" ", "etcdctl ", harness.Binary("etcdctl")+" ").Replace(script)
	command := exec.CommandContext(m.t.Context(), "sh", "-c", rootCommands+script)
	command.Dir = m.t.TempDir()
	command.Env = []string{"PATH=" + os.Getenv("PATH"), "SERVER=" + strconv.Itoa(server.Pid()), "STORE=" + server.DataDir + "/member/snap/db"}
	output, err := command.CombinedOutput()
	return string(output), err
}

func (m debianMachine) must(script string, server *harness.Server) string {
	m.t.Helper()
	output, err := m.run(script, server)
	require.NoError(m.t, err, output)
	return output
}

func (m debianMachine) start(kind harness.Kind, dir string) *Case {
	m.t.Helper()
	data := filepath.Join(m.lib, dir)
	served := sourceOf(m.t, kind, "--data-dir", data)
	served.Server.DataDir = data
	return served
}

// unitCheck is the script of ExecStartPre in etched's unit.
func unitCheck(t *testing.T) string {
	t.Helper()
	unit, err := os.ReadFile("../../packaging/etched.service")
	require.NoError(t, err)
	script := regexp.MustCompile(`(?s)\nExecStartPre=\+/bin/sh -c '(.*?)'\n`).FindSubmatch(unit)[1]
	return strings.ReplaceAll(string(script), "$$", "$")
}

func newDebianMachine(t *testing.T) debianMachine {
	t.Helper()
	m := debianMachine{t: t, lib: t.TempDir()}
	for _, dir := range []string{"etcd", "etched"} {
		require.NoError(t, os.Mkdir(filepath.Join(m.lib, dir), 0o700))
	}
	return m
}

func TestDocumentedDebianMigrationAndRollbackWork(t *testing.T) {
	harness.EachKind(t, []harness.Kind{etcd34, etcd35}, func(t *testing.T, kind harness.Kind) {
		m := newDebianMachine(t)
		etcdMember := m.start(kind, "etcd/default")
		etcdMember.Put("before", "1")
		move := documentedBlock(t, "MIGRATING.md", "Move the data to etched's service", 0)
		for _, script := range []string{documentedBlock(t, "MIGRATING.md", "A single server", 0), move} {
			_, err := m.run(strings.ReplaceAll(script, "etcd/default", "etcd"), etcdMember.Server)
			require.Error(t, err)
			etcdMember.Put("still serves", "1")
		}
		require.Contains(t, m.must(documentedBlock(t, "MIGRATING.md", "A single server", 0), etcdMember.Server), "etched can convert")
		etcdMember.Server.Ended(t)
		etcdMember.Server.Restart(t)
		m.must(move, etcdMember.Server)
		etcdMember.Server.Ended(t)
		require.Contains(t, etcdMember.Server.Refused(t), "not a directory", "etcd's unit must not serve an empty store")

		etchedMember := m.start(harness.Etched, "etched")
		m.must(unitCheck(t), etchedMember.Server)
		etchedMember.Put("after", "2")
		rollbackBlock := map[harness.Kind]int{etcd35: 0, etcd34: 1}[kind]
		m.must(documentedBlock(t, "MIGRATING.md", "Back to etcd's service", rollbackBlock), etchedMember.Server)
		rolledBack := m.start(kind, "etcd/default")
		all := harness.Call(rolledBack.Case, rolledBack.KV.Range, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
		require.EqualValues(t, 3, all.Count, all)
		_, err := m.run(unitCheck(t), rolledBack.Server)
		require.Error(t, err, "etched's unit must not start beside the data of etcd")
	})
}

func TestSystemdMigrationAdviceKeepsEtcdFromStartingEmpty(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	m := newDebianMachine(t)
	etcdMember := m.start(harness.Etcd, "etcd/default")
	etcdMember.Server.Stop(t)
	output, err := m.run(unitCheck(t), etcdMember.Server)
	require.Error(t, err)
	_, advice, found := strings.Cut(strings.ReplaceAll(output, m.lib, "/var/lib"), "To use this data: ")
	require.True(t, found, output)
	m.must(advice, etcdMember.Server)
	require.FileExists(t, m.lib+"/etched/member/snap/db")
	require.Contains(t, etcdMember.Server.Refused(t), "not a directory")
	// The file that is left is no data. So a member that is replaced can start with an empty directory.
	require.NoError(t, os.RemoveAll(m.lib+"/etched/member"))
	m.must(unitCheck(t), etcdMember.Server)
}

func TestCommandsSuggestParentOrChildDataDir(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	m := newDebianMachine(t)
	running := m.start(harness.Etcd, "etcd/default")
	snapshot := filepath.Join(t.TempDir(), "snapshot")
	running.Must("snapshot", "save", snapshot)
	for _, wrong := range []string{m.lib + "/etcd", m.lib + "/etcd/default/member"} {
		for _, command := range [][]string{
			{"migrate", "--check", "--data-dir"},
			{"migrate", "--rehearse", snapshot, "--data-dir"},
			{"migrate", "--to", "etcd", "--out-dir", m.lib + "/out", "--data-dir"},
			{"migrate", "--to", "etcd", "--in-place", "--data-dir"},
			{"defrag", "--data-dir"},
			{"recover"},
		} {
			stdout, stderr, _ := execute(t, "etchedutl", append(command, wrong)...)
			require.Contains(t, stdout+stderr, "did you mean the data directory "+m.lib+"/etcd/default?", command)
		}
	}
}
