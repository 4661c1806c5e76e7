package ctl

import (
	"encoding/json"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"etched.local/compat-tests/support/harness"
)

// backupHistory is a cluster, its backup, and the faults that happen to both. After each fault, either `status` fails or the
// restore has the hash of the cluster; and soon `status` succeeds again.
type backupHistory struct {
	*testing.T
	random   *rand.Rand
	cluster  *Case
	balancer *laggingBalancer
	b        backups
	writer   backups
	setClock func(direction string) (correct func())
	running  []*copying
	// The flags of encryption for `run`, and for commands that read.
	encrypt, decrypt []string
	// script has the keys and values of all puts. A rebuild repeats it.
	script [][2]string
	// A status that ends before this time says nothing about the present cluster.
	since time.Time
	// written is the time of the last put.
	written      time.Time
	isRebuilding bool
}

// BACKUP_HISTORIES is the number of histories for each server, and `run --seed` chooses the first seed.
//
//test:long
func TestBackupUnderRandomFaultsMatchesClusterOrReportsFailure(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	count, _ := strconv.ParseUint(os.Getenv("BACKUP_HISTORIES"), 10, 64)
	first, _ := strconv.ParseUint(os.Getenv("ETCHED_SEED"), 10, 64)
	for number := range 2 * max(count, 1) {
		seed := max(first, 1) + number
		kind := []harness.Kind{harness.Etcd, harness.Etched}[seed%2]
		t.Run(fmt.Sprintf("seed %d on %s", seed, kind), func(t *testing.T) {
			t.Parallel()
			h := &backupHistory{T: t, random: rand.New(rand.NewPCG(seed, 0)), cluster: sourceOf(t, kind), b: inFolder(t)}
			if seed/2%2 == 1 {
				h.encrypt, h.decrypt = []string{"--recipient", publicAgeKey}, []string{"--identity", ageKeyFile(t, secretAgeKey)}
			}
			h.balancer = laggingBalancerTo(t, h.cluster)
			h.writer, h.setClock = h.b.withClock(t)
			h.put("secret", "first")
			h.start().saysInTheEnd("stored a base", 1)
			h.injectFaults()
		})
	}
}

func (h *backupHistory) injectFaults() {
	faults := map[string]func(){
		"compaction":      func() { compactPhysically(h.cluster, h.write()) },
		"old snapshot":    func() { h.balancer.lagSnapshot(h.cluster); h.write(); h.newBase() },
		"lagging watch":   func() { h.balancer.lagWatches(); h.write() },
		"killed writer":   h.killWriters,
		"second writer":   func() { h.start().saysInTheEnd("backing up", 1) },
		"rebuild":         h.rebuild,
		"restore":         h.restore,
		"step of a clock": h.stepClock,
		"lost object":     func() { h.damageObject(os.Remove) },
		"damaged object":  func() { h.damageObject(func(path string) error { return os.Truncate(path, 25) }) },
		"prune":           h.prune,
	}
	names := slices.Sorted(maps.Keys(faults))
	h.random.Shuffle(len(names), func(i, j int) { names[i], names[j] = names[j], names[i] })
	for _, name := range names {
		h.Log(name)
		h.isRebuilding = name == "rebuild"
		faults[name]()
		last := h.write()
		harness.WithinSlowly(h, 2*patience, "health after "+name, func() bool {
			if h.checkInvariant() >= last {
				return true
			}
			// Without changes, a writer stores its time only every ten seconds.
			if time.Since(h.written) > time.Second {
				h.put("tick", "1")
			}
			return false
		})
	}
}

// status returns the revision that `status` names, or 0 if it fails.
func (h *backupHistory) status() int64 {
	var status struct{ Revision int64 }
	maxBehind := min(time.Since(h.since), time.Minute)
	output, err := h.b.command("status", "--from", h.b.place, "-w", "json", "--max-behind", maxBehind.String()).Output()
	// A rebuild loses the data on purpose.
	if err != nil && h.isRebuilding {
		for _, name := range h.b.abandoned(h.T) {
			h.b.must(h.T, "prune", "--accept-loss", name)
		}
	}
	if maxBehind <= 0 || err != nil {
		return 0
	}
	require.NoError(h, json.Unmarshal(output, &status))
	return status.Revision
}

// checkInvariant checks the promise, and returns the revision that `status` names, or 0 if it fails.
func (h *backupHistory) checkInvariant() int64 {
	h.Helper()
	revision := h.status()
	if revision == 0 {
		return 0
	}
	output, err := h.b.command(append([]string{"verify", "--from", h.b.place, "--endpoints", h.cluster.Server.URL()}, h.decrypt...)...).CombinedOutput()
	switch stderr := string(output); {
	case err == nil, strings.Contains(stderr, "can still be restored from another base"):
		return revision
	case strings.Contains(stderr, "has been compacted"):
		// A backup may be some seconds behind a compaction. Then the cluster has no hash to compare.
	case strings.Contains(stderr, "compare another revision"):
		// At the revision of a compaction, the cluster answers with a hash that covers what it has removed. A base from
		// after that compaction cannot have it. The caller waits for the next revision, and compares that.
	case strings.Contains(stderr, "differs from the cluster") || h.status() == revision:
		// Otherwise a writer has found a gap between the two commands.
		h.Fatalf("status names revision %d, but: %s", revision, stderr)
	}
	return 0
}

func (h *backupHistory) start() *copying {
	running := h.writer.run(h.T, h.balancer.url, h.encrypt...)
	h.Cleanup(func() {
		if h.Failed() {
			list, _ := h.b.command("list", "--from", h.b.place).CombinedOutput()
			status, _ := h.b.command("status", "--from", h.b.place).CombinedOutput()
			h.Logf("a writer said:\n%s%s%s", running.stderr.String(), list, status)
		}
	})
	h.running = append(h.running, running)
	return running
}

func (h *backupHistory) put(key, value string) int64 {
	h.script = append(h.script, [2]string{key, value})
	h.written = time.Now()
	return h.cluster.Put(key, value).Header.Revision
}

func (h *backupHistory) write() (last int64) {
	for range 1 + h.random.IntN(4) {
		last = h.put(fmt.Sprint("key", h.random.IntN(8)), fmt.Sprint(h.random.Int()))
	}
	return last
}

func (h *backupHistory) newBase() {
	running := h.running[0]
	bases := strings.Count(running.stderr.String(), "stored a base")
	running.signal(syscall.SIGUSR1)
	running.saysInTheEnd("stored a base", bases+1)
}

// killWriters lets the cluster go on without a backup, perhaps beyond a compaction.
func (h *backupHistory) killWriters() {
	for _, running := range h.running {
		running.signal(syscall.SIGKILL)
		running.wait()
	}
	h.running = nil
	if last := h.write(); h.random.IntN(2) == 0 {
		compactPhysically(h.cluster, last)
	}
	h.start().saysInTheEnd("backing up", 1)
}

func (h *backupHistory) replace(replacement *Case) {
	h.balancer.switchTo(replacement)
	h.cluster.Server.Kill()
	// The time of a change may be two seconds late.
	h.cluster, h.since = replacement, time.Now().Add(2*time.Second)
}

// rebuild repeats all writes on an empty server. Only the first value is another one.
func (h *backupHistory) rebuild() {
	rebuilt := sourceOf(h.T, h.cluster.Server.Kind)
	h.script[0][1] += " again"
	for _, pair := range h.script {
		rebuilt.Put(pair[0], pair[1])
	}
	h.replace(rebuilt)
}

// restore replaces the cluster by its backup, which lacks the last writes.
func (h *backupHistory) restore() {
	data := filepath.Join(h.TempDir(), "data")
	to := string(h.cluster.Server.Kind)
	output, err := h.b.command(append([]string{"restore", "--from", h.b.place, "-w", "json", "--to", to, "--data-dir", data,
		"--bump-revision", "0", "--initial-cluster", "default=" + harness.AdvertisedPeer, "--initial-advertise-peer-urls", harness.AdvertisedPeer}, h.decrypt...)...).Output()
	require.NoError(h, err)
	var restored struct{ Revision int }
	require.NoError(h, json.Unmarshal(output, &restored))
	h.write()
	h.script = h.script[:restored.Revision-1]
	h.replace(caseOn(h.T, harness.Start(h, h.cluster.Server.Kind, "--data-dir", data)))
}

func (h *backupHistory) stepClock() {
	running := h.running[0]
	steps := strings.Count(running.stderr.String(), "the clock was set")
	restoreClock := h.setClock([]string{"forward", "back"}[h.random.IntN(2)])
	running.saysInTheEnd("the clock was set", steps+1)
	next := fmt.Sprintf("changes/*-*0%d.0-*", h.write()+1)
	harness.Within(h, patience, "a piece with a wrong time", func() bool { return len(h.b.objects(h.T, next)) > 0 })
	h.checkInvariant()
	restoreClock()
	running.saysInTheEnd("the clock was set", steps+2)
}

// damageObject hits one of the last objects of a kind. A writer would notice that within half a minute.
func (h *backupHistory) damageObject(do func(path string) error) {
	pattern := []string{"bases/*.zst", "snapshots/*/*", "changes/*", "states/*"}[h.random.IntN(4)]
	var objects []string
	harness.Within(h, patience, pattern, func() bool { objects = h.b.objects(h.T, pattern); return len(objects) > 0 })
	path := objects[max(len(objects)-1-h.random.IntN(2), 0)]
	h.Log(strings.TrimPrefix(path, h.b.place))
	if err := do(path); !os.IsNotExist(err) {
		require.NoError(h, err)
	}
	h.checkInvariant()
	h.killWriters()
}

// prune may refuse because of a damaged base.
func (h *backupHistory) prune() {
	output, _ := h.b.command("prune", "--from", h.b.place, "--keep-hourly", "0", "--keep-daily", strconv.Itoa(h.random.IntN(2))).CombinedOutput()
	h.Logf("%s", output)
	// A writer would mend a loss, so the backup is verified at once.
	output, err := h.b.command(append([]string{"verify", "--from", h.b.place}, h.decrypt...)...).CombinedOutput()
	require.True(h, err == nil || strings.Contains(string(output), "can still be restored"), "after prune: %s", output)
}
