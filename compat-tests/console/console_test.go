// Package console tests the page of `etchedutl console` in Chromium, on etcd and on etched: browser.mjs, access.mjs,
// tasks.mjs, incidents.mjs, backup.mjs, rights.mjs and teams.mjs have the tests.
//
// Without Chromium, Node.js and npm, the tests are skipped. What they need from npm is installed once, and kept beside the
// other tools of these tests.
package console

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	. "etched.local/compat-tests/support/harness"
)

// tool finds a program of the machine.
func tool(t *testing.T, names ...string) string {
	t.Helper()
	for _, name := range names {
		if path, err := exec.LookPath(name); err == nil {
			return path
		}
	}
	t.Skipf("[needs %s]", names[0])
	return ""
}

func output(t *testing.T, folder, name string, arguments ...string) []byte {
	t.Helper()
	command := exec.CommandContext(t.Context(), name, arguments...)
	command.Dir, command.Stderr = folder, os.Stderr
	printed, err := command.Output()
	if err != nil {
		t.Fatalf("%s: %v\n%s", command, err, printed)
	}
	return printed
}

// installing is held while npm runs.
var installing sync.Mutex

// modules installs the packages of package.json, and returns their folder.
func modules(t *testing.T) string {
	t.Helper()
	npm := tool(t, "npm")
	installing.Lock()
	defer installing.Unlock()
	folder := filepath.Join("..", "..", "target", "compat", "console")
	if err := os.MkdirAll(folder, 0o755); err != nil {
		t.Fatal(err)
	}
	changed := false
	for _, name := range []string{"package.json", "package-lock.json"} {
		wanted, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		path := filepath.Join(folder, name)
		if have, err := os.ReadFile(path); err != nil || string(have) != string(wanted) {
			changed = true
		}
		if err := os.WriteFile(path, wanted, 0o644); err != nil {
			t.Fatal(err)
		}
	}
	installed, err := filepath.Abs(filepath.Join(folder, "node_modules"))
	if err != nil {
		t.Fatal(err)
	}
	if _, err := os.Stat(installed); changed || err != nil {
		output(t, folder, npm, "ci", "--no-audit", "--no-fund")
	}
	return installed
}

// examples is the folder where Kubernetes keeps a stored object of each kind, for its own tests.
func examples(t *testing.T) string {
	t.Helper()
	var module struct{ Dir string }
	if err := json.Unmarshal(output(t, "kinds", "go", "mod", "download", "-json", "k8s.io/api"), &module); err != nil {
		t.Fatal(err)
	}
	return filepath.Join(module.Dir, "testdata", "HEAD")
}

// needsBrowser finds Node.js and Chromium, or skips the test.
func needsBrowser(t *testing.T) (node, chromium string) {
	t.Helper()
	return tool(t, "node"), tool(t, "chromium", "chromium-browser", "google-chrome")
}

// browse runs a script with tests of the page against the cluster of these members.
func browse(t *testing.T, script string, members []*Server, environment ...string) {
	t.Helper()
	node, chromium := needsBrowser(t)
	urls := make([]string, len(members))
	for i, member := range members {
		urls[i] = member.URL()
	}
	command := exec.CommandContext(t.Context(), node, script, strings.Join(urls, ","), Binary("etchedutl"), modules(t))
	if folder := os.Getenv("CONSOLE_PICTURES"); folder != "" && members[0].Kind == Etched {
		command.Args = append(command.Args, folder)
	}
	server, _, _ := strings.Cut(string(members[0].Kind), "-")
	command.Env = append(append(os.Environ(), "CHROMIUM="+chromium, "SERVER="+server), environment...)
	command.Stdout = t.Output()
	command.Stderr = command.Stdout
	if err := command.Run(); err != nil {
		t.Fatal(err)
	}
}

// onClusters runs a test on clusters of these kinds and sizes. With CONSOLE_ALL, it runs on all of them instead, one after
// the other, which takes some minutes.
func onClusters(t *testing.T, sizes map[Kind]int, test func(t *testing.T, members []*Server)) {
	NeedsEtched(t)
	needsBrowser(t)
	all := os.Getenv("CONSOLE_ALL") != ""
	for _, kind := range []Kind{Etched, Etcd, "etcd-3.6", "etcd-3.5"} {
		for _, size := range []int{1, 3} {
			if !all && sizes[kind] != size {
				continue
			}
			t.Run(fmt.Sprintf("%d of %s", size, kind), func(t *testing.T) {
				if !all {
					t.Parallel()
				}
				test(t, StartCluster(t, slices.Repeat([]Kind{kind}, size)).Members)
			})
		}
	}
}

func TestThePageWorksInABrowser(t *testing.T) {
	onClusters(t, map[Kind]int{Etcd: GateOrAll(0, 1), Etched: 3}, func(t *testing.T, members []*Server) {
		var environment []string
		if len(members) > 1 {
			environment = append(environment, fmt.Sprintf("LAST_PID=%d", members[len(members)-1].Pid()))
		}
		// How objects are decoded does not depend on the server, so one of them is enough.
		if len(members) > 1 && members[0].Kind == Etched {
			environment = append(environment, "KINDS="+examples(t))
		}
		browse(t, "browser.mjs", members, environment...)
	})
}

func TestEverydayTasksWorkInABrowser(t *testing.T) {
	onClusters(t, map[Kind]int{Etcd: GateOrAll(0, 1), Etched: 1}, func(t *testing.T, members []*Server) {
		if len(members) > 1 {
			return
		}
		routes := http.NewServeMux()
		routes.HandleFunc("/stop", func(http.ResponseWriter, *http.Request) { members[0].Kill() })
		routes.HandleFunc("/start", func(http.ResponseWriter, *http.Request) { members[0].Restart(t) })
		control := httptest.NewServer(routes)
		defer control.Close()
		browse(t, "tasks.mjs", members, "CONTROL="+control.URL)
	})
}

func TestTeamsSeeWhoUsesTheClusterInABrowser(t *testing.T) {
	NeedsEtched(t)
	needsBrowser(t)
	for _, kind := range []Kind{Etched, Etcd} {
		t.Run(string(kind), func(t *testing.T) {
			t.Parallel()
			browse(t, "teams.mjs", []*Server{Start(t, kind, "--bcrypt-cost=4")})
		})
	}
}

//test:long
func TestIncidentsAreSolvedFromThePage(t *testing.T) {
	onClusters(t, map[Kind]int{Etcd: 3, Etched: 3}, func(t *testing.T, members []*Server) {
		if len(members) < 3 {
			return
		}
		pids := fmt.Sprintf("PIDS=%d,%d,%d", members[0].Pid(), members[1].Pid(), members[2].Pid())
		browse(t, "incidents.mjs", members, pids)
	})
}

//test:long
func TestAnIdlePageCausesLittleLoad(t *testing.T) {
	NeedsEtched(t)
	browse(t, "idle.mjs", StartCluster(t, []Kind{Etched, Etched, Etched}).Members)
}

//test:long
func TestABackupHasWhatIsCompacted(t *testing.T) {
	onClusters(t, map[Kind]int{Etcd: GateOrAll(0, 1), Etched: 1}, func(t *testing.T, members []*Server) {
		browse(t, "backup.mjs", members)
	})
}

//test:long
func TestTheConsoleHasTheRightsOfItsUser(t *testing.T) {
	NeedsEtched(t)
	needsBrowser(t)
	authority := NewAuthority(t)
	server, client := authority.Sign(t, "server", "localhost"), authority.Sign(t, "reader")
	flags := []string{
		"--cert-file", server.CertFile, "--key-file", server.KeyFile, "--trusted-ca-file", authority.File, "--client-cert-auth",
		"--listen-client-urls=http://<client>,https://<client>", "--advertise-client-urls=https://<client>", "--bcrypt-cost=4",
		StableLeader,
	}
	clusters := [][]Kind{{Etched}, {"etcd-3.5", "etcd-3.5", "etcd-3.5"}, {"etcd-3.6"}}
	for _, kinds := range GateOrAll(clusters[:2], clusters) {
		t.Run(fmt.Sprintf("%d of %s", len(kinds), kinds[0]), func(t *testing.T) {
			t.Parallel()
			browse(t, "rights.mjs", StartCluster(t, kinds, flags...).Members, fmt.Sprintf("MEMBERS=%d", len(kinds)),
				"ETCDCTL_CACERT="+authority.File, "ETCDCTL_CERT="+client.CertFile, "ETCDCTL_KEY="+client.KeyFile)
		})
	}
}

func TestTheScriptsOfThePageAreThoseOfTheirSources(t *testing.T) {
	output(t, ".", tool(t, "node"), "build.mjs", modules(t), "--check")
}
