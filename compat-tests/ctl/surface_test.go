package ctl

import (
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etched.local/compat-tests/support/harness"
)

const (
	surfaceFile   = "testdata/surface.txt"
	surfaceHeader = `# What scripts and dashboards depend on. If a line changes or goes, the changelog must say so.
# To update this file, run: ETCHED_RECORD=1 cargo xtask test TestSurfaceMatchesItsSnapshot
`
)

func TestSurfaceMatchesItsSnapshot(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	s := surface{t: t, names: nameSet{}}
	s.serverFlags()
	s.toolFlags()
	s.invalidCommands()
	s.runningMember()
	s.clusterMetrics()
	for id, condition := range definedConditions(t) {
		s.names.add("finding", id, condition.severity)
	}
	lines := surfaceHeader + strings.Join(slices.Sorted(maps.Keys(s.names)), "\n") + "\n"
	if os.Getenv("ETCHED_RECORD") != "" {
		require.NoError(t, os.WriteFile(surfaceFile, []byte(lines), 0o644))
	}
	require.Equal(t, fileText(t, surfaceFile), lines)
}

// nameSet has lines such as "flag etched --name" and "metric server etcd_server_has_leader".
type nameSet map[string]bool

func (s nameSet) add(words ...string) { s[strings.Join(words, " ")] = true }

// surface runs the programs, and notes the names in their output.
type surface struct {
	t     *testing.T
	names nameSet
}

var (
	flagInHelp       = regexp.MustCompile(`(?m)^ {2,6}(?:(-\w), )?(--[\w-]+)`)
	gateInHelp       = regexp.MustCompile(`(?m)^ +([A-Z]\w+)=(?:true|false):`)
	subcommandsBlock = regexp.MustCompile(`(?si)\n(?:available )?commands:\n(.*?)\n\n`)
	firstWord        = regexp.MustCompile(`(?m)^\s+([\w-]+)`)
	metricType       = regexp.MustCompile(`(?m)^# TYPE (\S+)`)
	// sporadic matches the metrics and arrays that appear only in some runs, such as those on a busy machine.
	sporadic = regexp.MustCompile(`_failures_total$|_disconnected_peers_total$|\.(notes|unseen|pauses)$`)
)

// help notes a command and its flags, and returns its help.
func (s surface) help(command ...string) string {
	stdout, stderr, code := execute(s.t, command[0], slices.Concat(command[1:], []string{"--help"})...)
	require.Zero(s.t, code, stderr)
	subject := strings.Join(command, " ")
	s.names.add("command", subject)
	for _, match := range flagInHelp.FindAllStringSubmatch(stdout+stderr, -1) {
		s.names.add("flag", subject, match[2])
		if match[1] != "" {
			s.names.add("flag", subject, match[1])
		}
	}
	return stdout + stderr
}

func (s surface) serverFlags() {
	for _, match := range gateInHelp.FindAllStringSubmatch(s.help("etched"), -1) {
		s.names.add("gate", match[1])
	}
	s.help("etched", "grpc-proxy", "start")
	s.help("etched", "gateway", "start")
}

func (s surface) toolFlags(command ...string) {
	block := subcommandsBlock.FindStringSubmatch(s.help(append([]string{"etchedutl"}, command...)...))
	if block == nil {
		return
	}
	for _, match := range firstWord.FindAllStringSubmatch(block[1], -1) {
		if !slices.Contains(command, match[1]) {
			s.toolFlags(append(slices.Clone(command), match[1])...)
		}
	}
}

func (s surface) invalidCommands() {
	for _, line := range []string{
		"etched --no-such-flag", "etched --config-file missing", "etchedutl no-such-command",
		"etchedutl status extra --endpoints unix://missing", "etchedutl status -w fields --endpoints unix://missing",
		"etchedutl snapshot status", "etchedutl snapshot status missing", "etchedutl snapshot restore missing",
		"etchedutl defrag --data-dir missing", "etchedutl hashkv missing", "etchedutl recover missing",
	} {
		words := strings.Fields(line)
		_, _, code := execute(s.t, words[0], words[1:]...)
		s.names.add("exit", line+":", fmt.Sprint(code))
	}
}

func (s surface) metrics(subject, url string) {
	for _, match := range metricType.FindAllStringSubmatch(harness.Page(s.t, url+"/metrics"), -1) {
		if !sporadic.MatchString(match[1]) {
			s.names.add("metric", subject, match[1])
		}
	}
}

// statusFields notes the path of each field in a JSON value.
func (s surface) statusFields(path string, value any) {
	switch value := value.(type) {
	case []any:
		for _, item := range value {
			if !sporadic.MatchString(path) {
				s.statusFields(path+"[]", item)
			}
		}
	case map[string]any:
		for key, item := range value {
			s.names.add("json status", path+"."+key)
			s.statusFields(path+"."+key, item)
		}
	}
}

// status waits for a report with this text, because a busy machine can cause other findings at first.
func (s surface) status(situation, url, text string) (report any) {
	harness.WithinSlowly(s.t, patience, situation, func() bool {
		stdout, _, code := execute(s.t, "etchedutl", "status", "--endpoints", url, "-w", "json")
		if !strings.Contains(stdout, text) {
			return false
		}
		s.names.add("exit etchedutl status,", situation+":", fmt.Sprint(code))
		require.NoError(s.t, json.Unmarshal([]byte(stdout), &report))
		return true
	})
	return report
}

func (s surface) runningMember() {
	src := sourceOf(s.t, harness.Etched, "--metrics=extensive", "--audit-log-outputs="+filepath.Join(s.t.TempDir(), "audit.log"))
	Seed(src)
	url := src.Server.URL()
	s.backupMetrics(src)
	s.proxyMetrics(src)
	s.status("healthy", url, `"healthy"`)
	etchedutlOutput(s.t, "quota", "set", "apple", "1", "--endpoints", url)
	s.status("a warning", url, "prefix-quota-near")
	harness.Call(src.Case, src.Maintenance.Alarm, &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: 1, Alarm: pb.AlarmType_CORRUPT})
	s.statusFields("", s.status("an alarm", url, "alarm-corrupt"))
	// The metrics of health checks appear with the first check.
	harness.HTTPGet(s.t, url+"/livez")
	s.metrics("server", url)
	src.Server.Stop(s.t)
	s.status("nothing answers", url, `"health"`)
}

func (s surface) backupMetrics(src *Case) {
	backup, url := inFolder(s.t), "http://"+harness.FreePort(s.t)
	running := backup.run(s.t, src.Server.URL(), "--metrics-addr", url)
	backup.reaches(s.t, src)
	backup.stores(s.t, src.Put("apple", "changed").Header.Revision)
	s.metrics("backup", url)
	stop(s.t, running)
}

// clusterMetrics notes the metrics that only a member with peers has.
func (s surface) clusterMetrics() {
	cluster := harness.StartCluster(s.t, []harness.Kind{harness.Etched, harness.Etched}, harness.StableLeader)
	caseOn(s.t, cluster.Members[0]).Put("a", "1")
	// These metrics are sampled from time to time.
	harness.Within(s.t, patience, "the metrics of a cluster", func() bool {
		for _, member := range cluster.Members {
			s.metrics("server", member.URL())
		}
		return s.names["metric server etched_peer_sent_segments_total"] && s.names["metric server etcd_network_peer_round_trip_time_seconds"]
	})
	for _, member := range cluster.Members {
		member.Kill()
	}
}

func (s surface) proxyMetrics(src *Case) {
	address := harness.FreePort(s.t)
	command := exec.Command(harness.Binary("etched"), "grpc-proxy", "start", "--endpoints", src.Server.Client, "--listen-addr", address,
		"--advertise-client-url", address, "--data-dir", s.t.TempDir())
	harness.Background(s.t, command)
	harness.Within(s.t, patience, "a write through the proxy", func() bool {
		_, _, code := execute(s.t, "etcdctl", "--endpoints", address, "put", "a", "1")
		return code == 0
	})
	s.metrics("proxy", "http://"+address+"/proxy")
}
