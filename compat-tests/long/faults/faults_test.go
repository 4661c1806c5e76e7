// Package faults plays a table of faults on etcd and on etched, and judges by what clients see.
//
//	row ──> a cluster of each variant, all at once ──> six kinds of clients ──> cells ──> verdict, table
//
// Each row is a subtest of TestFaults. Applications in other languages go through the rows too; see scenarios_test.go.
// These variables change a run:
//
//	ETCHED_FAULTS_VARIANTS  some of etcd,old,etched,redirect; old is the program ETCHED_OLD_BIN, and is not judged
//	ETCHED_FAULTS_AT_ONCE   the number of rows that play at a time
//	ETCHED_FAULTS_PLAYS     how often a row plays at most; see verdict_test.go
//	ETCHED_FAULTS_OUT       the directory for table.md and the logs, in place of target/faults
package faults

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"etched.local/compat-tests/support/disks"
	"etched.local/compat-tests/support/harness"
)

const (
	// faultDuration is long enough for a lease to expire after an election.
	faultDuration = 2 * leaseTTL * time.Second
	// recoveryPeriod is how long the clients go on after all members serve again.
	recoveryPeriod = 3 * time.Second
)

// variant is a server with its settings.
type variant struct {
	name  string
	kind  harness.Kind
	flags []string
}

const onEtcd, onEtched, onRedirect = "etcd", "etched", "redirect"

var variants = []variant{
	{onEtcd, harness.Etcd, nil},
	{onEtched, harness.Etched, nil},
	{onRedirect, harness.Etched, []string{"--feature-gates=RedirectClients=true"}},
}

// earlierRelease plays only if it is named.
var earlierRelease = variant{"old", harness.Etched, nil}

func (v variant) program() string {
	if v.name == earlierRelease.name {
		return os.Getenv("ETCHED_OLD_BIN")
	}
	return harness.Binary(string(v.kind))
}

func TestMain(m *testing.M) {
	disks.BecomeIfAsked()
	if !harness.HasOwnNetwork() && harness.InOwnNetwork("true").Run() == nil {
		// The new network reaches no packages. A test that needs the program reports its absence.
		_, _ = harness.InstallPromtool()
		os.Exit(runInOwnNetwork())
	}
	os.Exit(m.Run())
}

func TestFaults(t *testing.T) {
	harness.Needs(t, "namespaces", "ip", "tc", "nft", "nsenter", "$ETCD3_PYTHON")
	harness.NeedsEtched(t)
	harness.Promtool(t)
	createBridges(t)
	defer diagnoses.save(t)
	debug.SetGCPercent(400)
	go machineStalls.observe(t.Context())
	allRows, selected := rows(), chosenVariants(t)
	lines := make([]line, len(allRows))
	// A row needs nearly one CPU, and without spare time the machine itself makes calls slow.
	permits := make(chan struct{}, envInt(t, "ETCHED_FAULTS_AT_ONCE", max(1, runtime.NumCPU()/2)))
	var wg sync.WaitGroup
	for i, r := range allRows {
		permits <- struct{}{}
		wg.Go(func() {
			defer func() { <-permits }()
			t.Run(r.name, func(t *testing.T) { lines[i] = runAndEvaluate(t, r, selected) })
		})
	}
	wg.Wait()
	lines = slices.DeleteFunc(lines, func(l line) bool { return len(l.outcomes) == 0 })
	require.NotEmpty(t, lines, "no row was played")
	save(t, "table.md", summary(lines, selected)+"\n"+allCells(lines, selected))
	t.Log("\n" + summary(lines, selected))
}

// runAndEvaluate plays a row until no complaint is left that each play has had. It returns the last play.
func runAndEvaluate(t *testing.T, r row, selected []variant) line {
	l := line{row: r}
	for limit := envInt(t, "ETCHED_FAULTS_PLAYS", 3); l.plays < limit; {
		l.add(runVariants(t, r, selected))
		remaining := slices.Concat(l.complaints, diagnoses.complaints(r))
		if len(remaining) == 0 || t.Failed() {
			break
		}
		t.Logf("play %d has %d complaints, such as: %v", l.plays, len(remaining), remaining[0])
	}
	for _, c := range l.complaints {
		t.Error(c)
	}
	l.hasFailed = t.Failed()
	for _, c := range diagnoses.complaints(r) {
		t.Error(c)
	}
	return l
}

// runVariants plays all at once, so that they see the same machine.
func runVariants(t *testing.T, r row, selected []variant) outcomes {
	results, lockstep := outcomes{}, newBarrier(len(selected))
	var mu sync.Mutex
	var wg sync.WaitGroup
	for _, v := range selected {
		wg.Go(func() {
			defer lockstep.leave()
			t.Run(v.name, func(t *testing.T) {
				cells := runVariant(t, r, v, lockstep)
				mu.Lock()
				defer mu.Unlock()
				results[v.name] = cells
			})
		})
	}
	wg.Wait()
	return results
}

// runVariant takes one cluster through a row.
func runVariant(t *testing.T, r row, v variant, lockstep *barrier) []cell {
	c := startCluster(t, r, v, lockstep)
	if r.prepare != nil {
		r.prepare(c)
	}
	c.chooseTarget(r.atLeader)
	w := startWorkload(c)
	lockstep.wait()

	c.faultStart = time.Now()
	o := startOperator(c)
	r.inject(c)
	o.startPolling()
	c.waitUntil(faultDuration)

	o.heal()
	c.waitUntilAllServe()
	time.Sleep(recoveryPeriod)
	cells := w.finish()
	if r.confirm != nil {
		r.confirm(c)
	}
	if lost := cells[goAll].lostLeases; lost > 0 && !r.isUnmaskable && !machineStalls.stalled(c.faultStart, time.Now()) {
		c.violation("clients with all endpoints have lost %d leases", lost)
	}
	o.finish()
	return cells
}

func chosenVariants(t *testing.T) (selected []variant) {
	names := os.Getenv("ETCHED_FAULTS_VARIANTS")
	if names == "" {
		return variants
	}
	for name := range strings.SplitSeq(names, ",") {
		if name == earlierRelease.name {
			harness.Needs(t, "$ETCHED_OLD_BIN")
			selected = append(selected, earlierRelease)
			continue
		}
		i := slices.IndexFunc(variants, func(v variant) bool { return v.name == name })
		require.NotEqual(t, -1, i, "ETCHED_FAULTS_VARIANTS: no variant is called %q", name)
		selected = append(selected, variants[i])
	}
	return selected
}

func envInt(t *testing.T, variable string, defaultValue int) int {
	value, err := strconv.Atoi(cmp.Or(os.Getenv(variable), fmt.Sprint(defaultValue)))
	require.NoError(t, err, variable)
	require.Positive(t, value, variable)
	return value
}

// save writes a file that outlives the test.
func save(t *testing.T, name, text string) {
	path := filepath.Join(cmp.Or(os.Getenv("ETCHED_FAULTS_OUT"), "../../../target/faults"), name)
	require.NoError(t, os.MkdirAll(filepath.Dir(path), 0o755))
	require.NoError(t, os.WriteFile(path, []byte(text), 0o644))
}
