package ctl

import (
	"encoding/json"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etched.local/compat-tests/support/harness"
)

// nameCollector runs the programs under test, and notes the names in their output. It must also work with earlier
// releases, so a command or a route that fails only adds no names. The failure is logged.
//
// Each scenario must give the same names in every run. So metrics and fields that appear only after a fault are not
// covered. The JSON gateway is left out, because it is compared with etcd's.
type nameCollector struct {
	t     *testing.T
	names nameSet
}

func collectNames(t *testing.T) nameSet {
	c := nameCollector{t: t, names: nameSet{}}
	c.serverFlags()
	c.toolFlags()
	c.offlineTools()
	c.runningMember()
	c.clusterMetrics()
	c.proxyMetrics()
	return c.names
}

func (c nameCollector) has(name string) bool { return c.names[name] }

// dataKeys matches the JSON objects whose keys are data, and not names of fields.
var dataKeys = regexp.MustCompile(`\.(calls|clients|repairs)$`)

// sporadic matches the arrays that have items only in some runs, such as those on a busy machine.
var sporadic = regexp.MustCompile(`\.(notes|unseen|pauses|doubtfulTimes|report\.findings)$`)

// fields notes the path of each field in a sequence of JSON values.
func (c nameCollector) fields(subject, text string) {
	var walk func(path string, value any)
	walk = func(path string, value any) {
		switch value := value.(type) {
		case []any:
			if sporadic.MatchString(path) {
				return
			}
			for _, item := range value {
				walk(path+"[]", item)
			}
		case map[string]any:
			for key, item := range value {
				if dataKeys.MatchString(path) {
					walk(path+".*", item)
					continue
				}
				c.names.add("json", subject, path+"."+key)
				walk(path+"."+key, item)
			}
		}
	}
	for decoder := json.NewDecoder(strings.NewReader(text)); ; {
		var value any
		if decoder.Decode(&value) != nil {
			return
		}
		walk("", value)
	}
}

// command runs etchedutl with `-w json`. The words of `subject` are its first arguments.
func (c nameCollector) command(subject string, extra ...string) string {
	stdout, stderr, _ := execute(c.t, "etchedutl", slices.Concat(strings.Fields(subject), extra, []string{"-w", "json"})...)
	if stdout == "" {
		c.t.Logf("%s: %s", subject, stderr)
	}
	c.fields(subject, stdout)
	return stdout
}

var (
	flagInHelp       = regexp.MustCompile(`(?m)^ {2,6}(?:(-\w), )?(--[\w-]+)`)
	gateInHelp       = regexp.MustCompile(`(?m)^ +([A-Z]\w+)=(?:true|false):`)
	subcommandsBlock = regexp.MustCompile(`(?si)\n(?:available )?commands:\n(.*?)\n\n`)
	firstWord        = regexp.MustCompile(`(?m)^\s+([\w-]+)`)
	metricType       = regexp.MustCompile(`(?m)^# TYPE (\S+)`)
)

// help notes a command and its flags, and returns its help.
func (c nameCollector) help(command ...string) string {
	stdout, stderr, code := execute(c.t, command[0], slices.Concat(command[1:], []string{"--help"})...)
	if code != 0 {
		c.t.Logf("%v: %s", command, stderr)
		return ""
	}
	subject := strings.Join(command, " ")
	c.names.add("command", subject)
	for _, match := range flagInHelp.FindAllStringSubmatch(stdout+stderr, -1) {
		c.names.add("flag", subject, match[2])
		if match[1] != "" {
			c.names.add("flag", subject, match[1])
		}
	}
	return stdout + stderr
}

func (c nameCollector) serverFlags() {
	for _, match := range gateInHelp.FindAllStringSubmatch(c.help("etched"), -1) {
		c.names.add("gate", match[1])
	}
	c.help("etched", "grpc-proxy", "start")
	c.help("etched", "gateway", "start")
}

func (c nameCollector) toolFlags(command ...string) {
	block := subcommandsBlock.FindStringSubmatch(c.help(append([]string{"etchedutl"}, command...)...))
	if block == nil {
		return
	}
	for _, match := range firstWord.FindAllStringSubmatch(block[1], -1) {
		if !slices.Contains(command, match[1]) {
			c.toolFlags(append(slices.Clone(command), match[1])...)
		}
	}
}

func (c nameCollector) offlineTools() {
	dir := c.t.TempDir()
	pathOf := func(name string) string { return filepath.Join(dir, name) }
	src := source(c.t)
	src.Put("a", "1")
	src.Must("snapshot", "save", pathOf("snapshot"))
	Seed(src)
	c.command("migrate --from", src.Server.URL(), "--data-dir", pathOf("copy"))
	src.Server.Stop(c.t)
	c.command("snapshot status", pathOf("snapshot"))
	c.command("migrate --check", "--data-dir", src.Server.DataDir)
	c.command("migrate --rehearse", pathOf("snapshot"), "--data-dir", src.Server.DataDir, "--work-dir", dir)
	c.command("migrate --check", "--data-dir", pathOf("copy"))
	c.command("hashkv", pathOf("copy/member/snap/db"))
	c.command("recover", src.Server.DataDir, pathOf("missing"))
	c.command("recover", src.Server.DataDir, "--apply", "--data-dir", pathOf("recovered"))
	c.command("migrate --to", "etcd", "--data-dir", pathOf("copy"), "--out-dir", pathOf("back"))
	c.command("migrate --in-place", "--to", "etcd", "--data-dir", pathOf("copy"))
	execute(c.t, "etchedutl", "cluster", "init", "n1=127.0.0.1", "--dir", pathOf("cluster"))
	c.command("cluster list", "--dir", pathOf("cluster"))
}

// request sends an HTTP request, and returns the body of a successful response.
func (c nameCollector) request(method, url, body string, headers map[string]string) string {
	request, err := http.NewRequestWithContext(c.t.Context(), method, url, strings.NewReader(body))
	require.NoError(c.t, err)
	for name, value := range headers {
		request.Header.Set(name, value)
	}
	response, err := http.DefaultClient.Do(request)
	require.NoError(c.t, err)
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	require.NoError(c.t, err)
	if response.StatusCode != http.StatusOK {
		c.t.Logf("%s: %s: %s", url, response.Status, text)
		return ""
	}
	return string(text)
}

func (c nameCollector) metrics(subject, url string) {
	for _, match := range metricType.FindAllStringSubmatch(c.request("GET", url+"/metrics", "", nil), -1) {
		c.names.add("metric", subject, match[1])
	}
}

func (c nameCollector) runningMember() {
	audit := filepath.Join(c.t.TempDir(), "audit")
	flags := []string{"--metrics=extensive"}
	if c.has("flag etched --audit-log-outputs") {
		flags = append(flags, "--audit-log-outputs", audit)
	}
	src := sourceOf(c.t, harness.Etched, flags...)
	Seed(src)
	for _, line := range []string{"user add app:secret", "role add app", "role grant-permission app read a b", "user grant-role app app"} {
		src.Must(strings.Fields(line)...)
	}
	harness.Call(src.Case, src.KV.Put, &pb.PutRequest{Key: []byte("lock/4d2"), Lease: 0x4d2})
	backup := inFolder(c.t)
	if c.has("command etchedutl backup") {
		c.backup(src, backup)
	}
	if c.has("command etchedutl console") {
		c.console(src, backup)
	}
	url := src.Server.URL()
	for _, route := range []string{"/health", "/version"} {
		c.fields("GET "+route, c.request("GET", url+route, "", nil))
	}
	// The metrics of health checks appear with the first check.
	c.request("GET", url+"/livez", "", nil)
	c.fields("GET /members", c.request("GET", "http://"+src.Server.Peer+"/members", "", nil))
	harness.Call(src.Case, src.Maintenance.Alarm, &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: 1, Alarm: pb.AlarmType_CORRUPT})
	if c.has("command etchedutl status") {
		// On a busy machine, the observation can end before the member has answered.
		harness.Within(c.t, patience, "a finding", func() bool {
			return strings.Contains(c.command("status", "--endpoints", url), "alarm-corrupt")
		})
	}
	c.metrics("server", url)
	src.Server.Stop(c.t)
	lines, _ := os.ReadFile(audit)
	c.fields("audit log", string(lines))
	if c.has("flag etchedutl recover --from") {
		c.command("recover", src.Server.DataDir, "--from", backup.place)
	}
}

func (c nameCollector) backup(src *Case, backup backups) {
	url, address := src.Server.URL(), harness.FreePort(c.t)
	var flags []string
	if c.has("flag etchedutl backup run --metrics-addr") {
		flags = []string{"--metrics-addr", "http://" + address}
	}
	running := backup.run(c.t, url, flags...)
	first := strconv.FormatInt(backup.reaches(c.t, src), 10)
	src.Delete("fig")
	backup.stores(c.t, src.Put("apple", "changed").Header.Revision)
	if flags != nil {
		c.metrics("backup", "http://"+address)
	}
	stop(c.t, running)
	for _, row := range [][]string{
		{"backup list"},
		{"backup status"},
		{"backup verify", "--endpoints", url},
		{"backup verify --all"},
		{"backup history", "apple"},
		{"backup diff", first},
		{"backup restore --data-dir", filepath.Join(c.t.TempDir(), "data")},
		{"backup restore --snapshot-file", filepath.Join(c.t.TempDir(), "snapshot")},
		{"backup restore --prefix", "apple", "--revision", first, "--endpoints", url},
		{"backup prune", "--keep-daily", "1", "--dry-run"},
	} {
		c.command(row[0], append(row[1:], "--from", backup.place)...)
	}
}

// The requests to the console. Keys are in base64: YXBwbGU= is apple, Zmln is fig, and Lw== is a slash.
var consoleRequests = [][2]string{
	{"about", `{}`},
	{"keys", `{"prefix":"","separator":"Lw=="}`},
	{"counts", `{"prefixes":["Zmln"]}`},
	{"value", `{"key":"YXBwbGU="}`},
	{"history", `{"key":"YXBwbGU=","from":{"revision":0,"in_backup":false}}`},
	{"difference", `{"key":"YXBwbGU=","from":3,"to":5}`},
	{"revisions", `{"key":"YXBwbGU="}`},
	{"search", `{"prefix":"","text":"YXBwbGU=","in_values":true}`},
	{"moment", `{"time":1}`},
	{"lease", `{"id":"4d2"}`},
	{"leases", `{}`},
	{"locks", `{}`},
	{"usage", `{"separator":"Lw=="}`},
	{"users", `{}`},
	{"deleted", `{"prefix":"Zmln","revision":2}`},
	{"preview", `{"key":"bmV3","seen":0,"to":{"text":"1"}}`},
	{"change", `{"key":"bmV3","seen":0,"to":{"text":"1"}}`},
}

func (c nameCollector) console(src *Case, backup backups) {
	command := exec.Command(harness.Binary("etchedutl"), "console", "--endpoints", src.Server.URL())
	if c.has("flag etchedutl console --write") {
		command.Args = append(command.Args, "--write")
	}
	if c.has("flag etchedutl console --backup") {
		command.Args = append(command.Args, "--backup", backup.place)
	}
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	running := follow(c.t, command)
	var address []string
	harness.Within(c.t, patience, "the address of the console", func() bool {
		address = regexp.MustCompile(`(http://\S+)/#(\S+)\n`).FindStringSubmatch(running.stdout.String())
		return address != nil
	})
	headers := map[string]string{"Content-Type": "application/json", "Origin": address[1]}
	post := func(route, body string) string {
		response := c.request("POST", address[1]+"/api/"+route, body, headers)
		c.fields("console /api/"+route, response)
		return response
	}
	var session struct{ Token string }
	require.NoError(c.t, json.Unmarshal([]byte(post("session", `{"secret":"`+address[2]+`"}`)), &session))
	headers["Authorization"] = "Bearer " + session.Token
	for _, request := range consoleRequests {
		post(request[0], request[1])
	}
	harness.Within(c.t, patience, "the metrics of the member", func() bool {
		return !strings.Contains(post("members", `{}`), `"metrics":null`)
	})
	running.signal(syscall.SIGKILL)
}

// clusterMetrics notes the metrics that only a member with peers has.
func (c nameCollector) clusterMetrics() {
	cluster := harness.StartCluster(c.t, []harness.Kind{harness.Etched, harness.Etched}, harness.StableLeader)
	caseOn(c.t, cluster.Members[0]).Put("a", "1")
	// The segments are sampled from time to time. Earlier releases never have them, so the wait may end without them.
	deadline := time.Now().Add(harness.Deadline)
	harness.Within(c.t, patience, "the metrics of a cluster", func() bool {
		for _, member := range cluster.Members {
			c.metrics("server", member.URL())
		}
		return c.has("metric server etched_peer_sent_segments_total") || time.Now().After(deadline)
	})
	for _, member := range cluster.Members {
		member.Kill()
	}
}

func (c nameCollector) proxyMetrics() {
	if !c.has("flag etched grpc-proxy start --listen-addr") {
		return
	}
	src, address := source(c.t), harness.FreePort(c.t)
	command := exec.Command(harness.Binary("etched"), "grpc-proxy", "start", "--endpoints", src.Server.Client, "--listen-addr", address,
		"--advertise-client-url", address, "--data-dir", c.t.TempDir())
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	follow(c.t, command)
	harness.Within(c.t, patience, "a write through the proxy", func() bool {
		_, _, code := execute(c.t, "etcdctl", "--endpoints", address, "put", "a", "1")
		return code == 0
	})
	c.metrics("proxy", "http://"+address)
}
