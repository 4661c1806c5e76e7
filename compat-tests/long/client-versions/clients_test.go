// Package versions has clients of many versions and languages use both servers: alone and in a cluster of three, plain
// and over TLS with certificates of clients.
//
//	build.py --> programs.json --> each program, on all clusters at once --> lines --> a test for each cluster
//	                                                                              --> table.md
//
// go/main.go says what each program does and prints.
package versions

import (
	"bytes"
	"context"
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	. "etched.local/compat-tests/support/harness"
)

// deadline for all that one program does. Its cases take some seconds, but a JVM starts slowly on a busy machine.
const deadline = 3 * time.Minute

var (
	kinds  = []Kind{Etcd, Etched}
	shapes = []shape{{"one, plain", 1, false}, {"one, TLS", 1, true}, {"three, plain", 3, false}, {"three, TLS", 3, true}}
	// cases of which each program prints a line for each cluster.
	cases = []string{"put", "get", "watch", "lease", "lock"}
)

// shape of a cluster.
type shape struct {
	name    string
	members int
	secure  bool
}

// program is a client as build.py has made it.
type program struct {
	Name    string
	Command []string
	// Missing says why it could not be made.
	Missing string
}

func TestClientsOfManyVersionsAndLanguagesWork(t *testing.T) {
	folder := os.Getenv("CLIENTS")
	if folder == "" {
		t.Skip("the programs are made by `run clients`")
	}
	programs := listed(t, folder)
	files := makeFiles(t)
	arguments := append(files.paths(), start(t, files)...)
	found := newTable(programs)
	t.Cleanup(func() { found.write(t, filepath.Join(folder, "table.md")) })
	for _, p := range programs {
		t.Run(p.Name, func(t *testing.T) {
			t.Parallel()
			if p.Missing != "" {
				t.Skip(p.Missing)
			}
			said := p.run(t, arguments)
			for _, s := range shapes {
				for _, kind := range kinds {
					t.Run(s.name+"/"+string(kind), func(t *testing.T) { found.judge(t, p, s, kind, said) })
				}
			}
		})
	}
}

func listed(t *testing.T, folder string) []program {
	text, err := os.ReadFile(filepath.Join(folder, "programs.json"))
	require.NoError(t, err)
	var programs []program
	if err := json.Unmarshal(text, &programs); err != nil || len(programs) == 0 {
		t.Fatalf("no programs: %v", err)
	}
	return programs
}

// start begins a cluster of each shape and kind; how the programs are told of them.
func start(t *testing.T, files files) []string {
	var clusters []*Cluster
	for _, s := range shapes {
		var flags []string
		if s.secure {
			flags = files.flags()
		}
		for _, kind := range kinds {
			clusters = append(clusters, PrepareCluster(t, slices.Repeat([]Kind{kind}, s.members), flags...))
		}
	}
	BeginAll(t, clusters...)
	arguments := make([]string, len(clusters))
	for i, c := range clusters {
		s, kind := shapes[i/len(kinds)], kinds[i%len(kinds)]
		arguments[i] = nameOf(s, kind) + "=" + strings.Join(s.urls(c), ",")
	}
	return arguments
}

// urls under which clients reach the members.
func (s shape) urls(c *Cluster) []string {
	scheme := "http://"
	if s.secure {
		scheme = "https://"
	}
	urls := make([]string, len(c.Members))
	for i, member := range c.Members {
		urls[i] = scheme + member.Client
	}
	return urls
}

func nameOf(s shape, kind Kind) string { return s.name + ", " + string(kind) }

// run gives the program all clusters; what it printed of each cluster and case, by both names.
func (p program) run(t *testing.T, arguments []string) map[[2]string]string {
	ctx, cancel := context.WithTimeout(t.Context(), deadline)
	defer cancel()
	words := slices.Concat(p.Command, []string{"/" + strings.ReplaceAll(p.Name, " ", "-")}, arguments)
	command := exec.CommandContext(ctx, words[0], words[1:]...)
	var complaints bytes.Buffer
	command.Stderr = &complaints
	output, err := command.Output()
	if err != nil {
		t.Errorf("%s: %v\n%s", p.Name, err, complaints.String())
	}
	said := map[[2]string]string{}
	for line := range strings.Lines(string(output)) {
		if fields := strings.Split(strings.TrimSpace(line), "\t"); len(fields) == 3 {
			said[[2]string{fields[0], fields[1]}] = fields[2]
		}
	}
	return said
}

// table is for the documents: a row for each program, a column for each shape.
type table struct {
	mu       sync.Mutex
	programs []program
	// failed has the cases that did not work, by program, shape and kind.
	failed map[[3]string][]string
}

func newTable(programs []program) *table {
	return &table{programs: programs, failed: map[[3]string][]string{}}
}

// judge fails the test for each case that did not work.
func (found *table) judge(t *testing.T, p program, s shape, kind Kind, said map[[2]string]string) {
	var failed []string
	for _, name := range cases {
		result, ran := said[[2]string{nameOf(s, kind), name}]
		if !ran {
			result = "it did not come to this"
		}
		if result != "ok" {
			t.Errorf("%s: %s", name, result)
			failed = append(failed, name)
		}
	}
	found.mu.Lock()
	defer found.mu.Unlock()
	found.failed[[3]string{p.Name, s.name, string(kind)}] = failed
}

func (found *table) write(t *testing.T, path string) {
	var text strings.Builder
	text.WriteString("| client |")
	for _, s := range shapes {
		text.WriteString(" " + s.name + " |")
	}
	text.WriteString("\n| --- |" + strings.Repeat(" --- |", len(shapes)) + "\n")
	for _, p := range found.programs {
		text.WriteString("| " + p.Name + " |")
		for _, s := range shapes {
			text.WriteString(" " + found.cell(p, s) + " |")
		}
		text.WriteString("\n")
	}
	if err := os.WriteFile(path, []byte(text.String()), 0o644); err != nil {
		t.Error(err)
	}
}

func (found *table) cell(p program, s shape) string {
	var parts []string
	for _, kind := range kinds {
		failed, ran := found.failed[[3]string{p.Name, s.name, string(kind)}]
		switch {
		case !ran:
			return "not run"
		case len(failed) > 0:
			parts = append(parts, string(kind)+" fails: "+strings.Join(failed, ", "))
		}
	}
	if len(parts) == 0 {
		return "both"
	}
	return strings.Join(parts, "; ")
}
