package ctl

import (
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"etched.local/compat-tests/support/harness"
	"etched.local/compat-tests/support/process"
)

// seaweed is an object store with the interface of S3, on loopback. It has the bucket `backups`.
type seaweed struct {
	t       *testing.T
	program string
	args    []string
	s3      string
	master  string
	process *process.Process
}

const credentials = `{"identities": [{"name": "backup", "actions": ["Admin"], "credentials": [{"accessKey": "backup", "secretKey": "secret"}]}]}`

// startSeaweed skips the test if there is no SeaweedFS.
func startSeaweed(t *testing.T) *seaweed {
	t.Helper()
	folder, program := t.TempDir(), os.Getenv("WEED_BIN")
	if program == "" {
		t.Skip("[needs micromamba]")
	}
	config := filepath.Join(folder, "s3.json")
	require.NoError(t, os.WriteFile(config, []byte(credentials), 0o600))
	s := &seaweed{t: t, program: program}
	port := func() string { return strings.TrimPrefix(harness.FreePort(t), "127.0.0.1:") }
	// The master stores nothing for its first 15 seconds. It is a process of its own, and keeps running when the test
	// kills the rest.
	here := []string{"-ip", "127.0.0.1", "-ip.bind", "127.0.0.1"}
	master, calls := port(), port()
	masterFolder := filepath.Join(folder, "master")
	require.NoError(t, os.Mkdir(masterFolder, 0o700))
	masters := exec.Command(program, append([]string{"master", "-mdir", masterFolder, "-port", master, "-port.grpc", calls,
		"-volumeSizeLimitMB", "64", "-telemetry=false"}, here...)...)
	harness.Background(t, masters)
	s.args = append([]string{"server", "-dir", folder, "-master=false", "-master.peers", "127.0.0.1:" + master + "." + calls,
		"-volume.max", "20", "-filer", "-s3", "-s3.config", config, "-s3.port.iceberg", "0"}, here...)
	for _, part := range []string{"volume", "filer", "s3"} {
		s.args = append(s.args, "-"+part+".port", port(), "-"+part+".port.grpc", port())
	}
	s.s3 = "http://127.0.0.1:" + s.args[slices.Index(s.args, "-s3.port")+1]
	s.start()
	s.master = "127.0.0.1:" + master + "." + calls
	s.shell("s3.bucket.create -name backups")
	return s
}

// shell runs commands of SeaweedFS' own shell, one in each line.
func (s *seaweed) shell(commands string) {
	s.t.Helper()
	shell := exec.Command(s.program, "shell", "-master", s.master)
	shell.Stdin = strings.NewReader(commands + "\n")
	harness.MustRun(s.t, shell)
}

// setQuota limits the bucket. SeaweedFS compares its size with the limit only when it is told to.
func (s *seaweed) setQuota(megabytes string) {
	s.t.Helper()
	s.shell("s3.bucket.quota -name backups -op set -sizeMB " + megabytes + "\ns3.bucket.quota.enforce -apply")
}

// env has the credentials for its only user.
func (s *seaweed) env(secret string) []string {
	return []string{
		"AWS_ENDPOINT=" + s.s3, "AWS_ALLOW_HTTP=true", "AWS_REGION=us-east-1", "AWS_ACCESS_KEY_ID=backup", "AWS_SECRET_ACCESS_KEY=" + secret,
	}
}

func (s *seaweed) start() {
	s.t.Helper()
	s.process = harness.Background(s.t, exec.Command(s.program, s.args...))
	harness.Within(s.t, patience, "an answer of SeaweedFS", func() bool { return harness.HTTPStatus(s.s3) != 0 })
}

func (s *seaweed) signal(signal syscall.Signal) {
	s.t.Helper()
	require.NoError(s.t, syscall.Kill(s.process.Pid(), signal))
}

func (s *seaweed) kill() { s.process.Kill() }

func get(t *testing.T, url string) string {
	t.Helper()
	_, body := harness.HTTPGet(t, url)
	return body
}
