package ctl

// Runs generated command lines with the servers and proxies of etcd and etched. A line may fall back to default
// addresses, so each test has a network of its own.

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/status"

	"etched.local/compat-tests/support/cmdline"
	"etched.local/compat-tests/support/harness"
	"etched.local/compat-tests/support/process"
)

// runServiceLine runs the line until the program exits, or reports its readiness as it would to systemd. In that case,
// `observe` describes the running program.
func runServiceLine(t *testing.T, kind harness.Kind, line cmdline.Line, observe func(dir string, log *process.Log) string) lineOutcome {
	t.Helper()
	notifications, err := net.ListenPacket("unixgram", "@readiness")
	require.NoError(t, err)
	defer notifications.Close()
	ready := make(chan struct{})
	go func() {
		message := make([]byte, 1024)
		for !strings.Contains(string(message), "READY=1") {
			if _, _, err := notifications.ReadFrom(message); err != nil {
				return
			}
		}
		close(ready)
	}()
	command := exec.Command(harness.Binary(string(kind)), line.Args...)
	command.Dir = t.TempDir()
	defer os.RemoveAll(command.Dir)
	command.Env = append([]string{"NOTIFY_SOCKET=@readiness"}, line.Env...)
	var log process.Log
	running, err := process.Start(command, &log)
	require.NoError(t, err)
	defer running.Kill()
	select {
	case <-running.Exited():
		return lineOutcome{code: running.State().ExitCode(), output: log.String()}
	case <-ready:
		return lineOutcome{effect: observe(command.Dir, &log), output: log.String()}
	case <-time.After(harness.Deadline):
		t.Logf("%s neither exits nor becomes ready: %v", kind, line)
		return lineOutcome{code: -1, output: log.String()}
	}
}

var listeningSocket = regexp.MustCompile(`(?m)^ *\d+: (\w+:\w+) \w+:\w+ 0A `)

// listeningSockets returns the IPv4 listeners of this network, in the kernel's notation.
func listeningSockets(t *testing.T) (addresses []string) {
	t.Helper()
	table, err := os.ReadFile("/proc/net/tcp")
	require.NoError(t, err)
	for _, match := range listeningSocket.FindAllStringSubmatch(string(table), -1) {
		addresses = append(addresses, match[1])
	}
	slices.Sort(addresses)
	return slices.Compact(addresses)
}

// loggedSettings returns the fields of the server's line about its settings.
func loggedSettings(t *testing.T, log *process.Log) (fields map[string]any) {
	t.Helper()
	const message = "starting an etcd server"
	harness.Eventually(t, message, func() bool {
		return slices.ContainsFunc(log.Lines(), func(line string) bool {
			return strings.Contains(line, message) && json.Unmarshal([]byte(line), &fields) == nil
		})
	})
	return fields
}

func TestGeneratedCommandLinesConfigureTheServerLikeEtcd(t *testing.T) {
	t.Parallel()
	harness.WithNames(t, func(*harness.Names) {
		stdout, stderr, _ := execute(t, "etcd", "--help")
		command := cmdline.Command{
			Flags: cmdline.ServerFlags(stdout + stderr), Variables: "ETCD_", SingleDash: true,
			Values: map[string][]string{
				"name": {"a", "-b", "gateway"}, "data-dir": {"data", "--", "a=b"}, "wal-dir": {"wal"},
				"listen-peer-urls":    {"http://127.0.0.1:1", "http://127.0.0.1:2,http://127.0.0.1:1"},
				"listen-metrics-urls": {"http://127.0.0.1:3", "http://127.0.0.1:4"},
				"cors":                {"*", "http://b,http://a"}, "host-whitelist": {"*", "b,a"},
				"max-concurrent-streams": {"100", "0x100"}, "enable-grpc-gateway": {"true", "false"},
				"max-request-bytes":     {"1_000_000", "0x10000"},
				"initial-cluster-token": {"a", "--name"}, "auto-compaction-retention": {"1", "30m"},
			},
		}
		for _, base := range []string{"", "name=a data-dir=data", "pre-vote=false listen-metrics-urls=http://127.0.0.1:5"} {
			command.Bases = append(command.Bases, "heartbeat-interval=10 election-timeout=100 "+base)
		}
		// etched logs more settings than etcd. The comparison covers those that etcd logs under the name of their flag.
		var defaults map[string]any
		runServiceLine(t, harness.Etcd, cmdline.Line{}, func(_ string, log *process.Log) string {
			defaults = loggedSettings(t, log)
			return ""
		})
		require.Contains(t, defaults, "name")
		observe := func(dir string, log *process.Log) string {
			effect := fmt.Sprint(listeningSockets(t))
			settings := loggedSettings(t, log)
			for _, flag := range command.Flags {
				value := fmt.Sprint(settings[flag.Name])
				if defaultValue, isLogged := defaults[flag.Name]; isLogged && value != fmt.Sprint(defaultValue) {
					// etched does not log the value of a token.
					if strings.HasSuffix(flag.Name, "-token") && value != "" {
						value = "***"
					}
					effect += " " + flag.Name + "=" + value
				}
			}
			databases, _ := filepath.Glob(dir + "/*/member/snap/db")
			return effect + strings.ReplaceAll(fmt.Sprint(" ", databases), dir, "")
		}
		run := func(kind harness.Kind, line cmdline.Line) lineOutcome { return runServiceLine(t, kind, line, observe) }
		compareLines(t, command, 40, run, isAcceptedForServer)
	})
}

var unusableValue = regexp.MustCompile("request is too large|non-positive interval|too many learner")

func isAcceptedForServer(etcd, etched lineOutcome) bool {
	// The help of etcd 3.7 still lists flags of v2 discovery that it has removed. etched accepts old flags.
	return strings.HasPrefix(etcd.output, "flag provided but not defined: -discovery") ||
		// etcd parses some tiny or negative values, but then hangs or crashes.
		etched.effect != "" && unusableValue.MatchString(etcd.output) ||
		// No line has a TLS listener, so etcd ignores these flags. See "Ignored security settings" in docs/OPERATIONS.md.
		etcd.effect != "" && etched.code == 1 && strings.Contains(etched.output, "client-cert-auth has no effect without a TLS listener")
}

// isAcceptedForProxy recognises the differences in docs/PROXIES.md: a small receive limit, and an empty listen address.
func isAcceptedForProxy(etcd, etched lineOutcome) bool {
	return etched.effect != "" && strings.Contains(etcd.output, "must be greater than send limit") ||
		strings.Contains(etched.output, "listen tcp : ")
}

// readThrough describes the value of the key `k` at an address.
func readThrough(t *testing.T, address string) string {
	t.Helper()
	conn := harness.DialAddress(t, address)
	defer conn.Close()
	ctx, cancel := context.WithTimeout(t.Context(), harness.Deadline)
	defer cancel()
	response, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte("k")})
	if err != nil {
		return status.Code(err).String()
	}
	require.Len(t, response.Kvs, 1)
	return string(response.Kvs[0].Value)
}

func TestGeneratedCommandLinesConfigureTheProxiesLikeEtcd(t *testing.T) {
	t.Parallel()
	harness.WithNames(t, func(*harness.Names) {
		// One server is at the default endpoint. The values tell the servers and the namespaces apart.
		for _, address := range []string{"127.0.0.1:2379", "127.0.0.1:2479"} {
			server := sourceOf(t, harness.Etcd, "--listen-client-urls=http://<client>,http://"+address)
			for _, key := range []string{"k", "startk", "--k"} {
				_, err := server.KV.Put(t.Context(), &pb.PutRequest{Key: []byte(key), Value: []byte(address + "/" + key)})
				require.NoError(t, err)
			}
		}
		observe := func(string, *process.Log) string {
			return fmt.Sprintln(readThrough(t, "127.0.0.1:23790"), readThrough(t, "127.0.0.1:23791"))
		}
		for _, proxy := range [][]string{
			{"gateway", "endpoints=127.0.0.1:2479", "listen-addr=127.0.0.1:23791"},
			{"grpc-proxy", "endpoints=127.0.0.1:2479", "namespace=start", "listen-addr=:23791 advertise-client-url=127.0.0.1:2379"},
		} {
			help, _, _ := execute(t, "etcd", proxy[0], "start", "--help")
			command := cmdline.Command{
				Words: []string{"start"}, Flags: cmdline.CobraFlags(help), Bases: proxy[1:], Variables: "ETCD_",
				Values: map[string][]string{
					"endpoints": {"127.0.0.1:2479", `"127.0.0.1:2479"`, "127.0.0.1:2479\n", "http://127.0.0.1:2479,127.0.0.1:2479"},
					"namespace": {"start", "--"},
				},
			}
			run := func(kind harness.Kind, line cmdline.Line) lineOutcome {
				line.Args = slices.Concat(proxy[:1], line.Args)
				return runServiceLine(t, kind, line, observe)
			}
			compareLines(t, command, 20, run, isAcceptedForProxy)
		}
	})
}
