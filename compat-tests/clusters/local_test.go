package clusters

import (
	"crypto/tls"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	. "etched.local/compat-tests/support/harness"
	"etched.local/compat-tests/support/process"
)

// local is a run of packaging/local-cluster.
type local struct{ *process.Process }

// startLocal runs the script in a group of processes of its own, as a shell does.
func startLocal(t *testing.T, env []string, args ...string) *local {
	t.Helper()
	_, here, _, _ := runtime.Caller(0)
	script := filepath.Join(filepath.Dir(here), "..", "..", "packaging", "local-cluster")
	command := exec.Command(script, args...)
	command.Env = append(append(os.Environ(), "ETCHED_BIN="+Binary(string(Etched))), env...)
	command.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	l := &local{Background(t, command)}
	t.Cleanup(func() { _ = syscall.Kill(-l.Pid(), syscall.SIGKILL) })
	return l
}

// said waits until a line holds this.
func (l *local) said(t *testing.T, text string) {
	t.Helper()
	require.NoError(t, l.Await(text, 20*time.Second))
}

// end sends what Ctrl-C sends, to the whole group.
func (l *local) end(t *testing.T, signal syscall.Signal, to int) {
	t.Helper()
	require.NoError(t, syscall.Kill(to, signal))
	require.True(t, l.Wait(20*time.Second), "it does not end")
	require.Zero(t, l.State().ExitCode())
	prefix := regexp.MustCompile(`^m[123] \| `)
	for _, line := range l.Log().Lines() {
		if !prefix.MatchString(line) {
			t.Fatalf("who says %q?", line)
		}
	}
}

func localPorts(t *testing.T) (clients, peers []string) {
	t.Helper()
	for range 3 {
		for _, ports := range []*[]string{&clients, &peers} {
			_, port, err := net.SplitHostPort(FreePort(t))
			require.NoError(t, err)
			*ports = append(*ports, port)
		}
	}
	return clients, peers
}

func TestOneCommandStartsAndEndsALocalCluster(t *testing.T) {
	t.Parallel()
	for _, scheme := range []string{"http", "https"} {
		t.Run(scheme, func(t *testing.T) {
			t.Parallel()
			clients, peers := localPorts(t)
			env := []string{"ETCHED_CLIENT_PORTS=" + strings.Join(clients, " "), "ETCHED_PEER_PORTS=" + strings.Join(peers, " ")}
			data := filepath.Join(t.TempDir(), "data")
			args := []string{"--data-dir", data}
			if scheme == "https" {
				args = append(args, "--tls")
			}
			dial := func(number int) *clientv3.Client {
				config := clientv3.Config{Endpoints: []string{scheme + "://127.0.0.1:" + clients[number]}}
				if scheme == "https" {
					config.TLS = &tls.Config{InsecureSkipVerify: true}
				}
				return NewClient(t, config)
			}
			all := startLocal(t, env, append(args, "--", "--quota-backend-bytes", "12345678")...)
			for number := range 3 {
				put(t, dial(number), fmt.Sprint("k", number), "v")
			}
			status, err := dial(1).Status(soon(t), scheme+"://127.0.0.1:"+clients[1])
			if err != nil || status.DbSizeQuota != 12345678 {
				t.Fatal(status, err)
			}
			again := startLocal(t, env, append(args, "m2")...)
			<-again.Exited()
			require.Equal(t, 2, again.State().ExitCode())
			require.Equal(t, "local-cluster: m2 is already running", again.Log().Lines()[0])
			pid, err := os.ReadFile(filepath.Join(data, "m2.pid"))
			require.NoError(t, err)
			var second int
			if _, err := fmt.Sscan(string(pid), &second); err != nil {
				t.Fatal(err)
			}
			require.NoError(t, syscall.Kill(second, syscall.SIGTERM))
			all.said(t, "m2 | m2 exited with status")
			put(t, dial(2), "without", "v")
			back := startLocal(t, env, append(args, "m2")...)
			back.said(t, "ready to serve client requests")
			get(t, dial(1), "without", "v")
			back.end(t, syscall.SIGINT, -back.Pid())
			all.end(t, syscall.SIGTERM, all.Pid())
			for _, name := range []string{"m1", "m2", "m3"} {
				all.said(t, name+" exited with status")
				if pid, err := os.ReadFile(filepath.Join(data, name+".pid")); err != nil || len(pid) != 0 {
					t.Fatalf("%s is not gone: %s %v", name, pid, err)
				}
			}
			kept := startLocal(t, env, args...)
			for number := range 3 {
				Within(t, 20*time.Second, "what was there", func() bool {
					answer, err := dial(number).Get(soon(t), "without")
					return err == nil && len(answer.Kvs) == 1
				})
			}
			kept.end(t, syscall.SIGINT, -kept.Pid())
		})
	}
}
