package ctl

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etched.local/compat-tests/support/harness"
	"etched.local/compat-tests/support/process"
)

// How often a measurement looks at a process's memory, and at the destination.
const sampleInterval = 20 * time.Millisecond

var peakResident = regexp.MustCompile(`VmHWM:\s+(\d+) kB`)

// Measures export and import beside `etcdctl make-mirror`, and asserts only that each copies all keys. KEYS_COUNT and
// KEYS_VALUE_BYTES set the size, and KEYS_SERVER is etcd or etched. KEYS_MIRROR=0 leaves out make-mirror.
//
//test:long
func TestKeysExportAndImportCostBesideMakeMirror(t *testing.T) {
	harness.NeedsEtched(t)
	count, valueBytes := numberFromEnv(t, "KEYS_COUNT", 2000), numberFromEnv(t, "KEYS_VALUE_BYTES", 256)
	kind := harness.Etched
	if os.Getenv("KEYS_SERVER") == "etcd" {
		kind = harness.Etcd
	}
	start := func() *Case { return sourceOf(t, kind, "--quota-backend-bytes", "8000000000") }
	from, imported, file := start(), start(), filepath.Join(t.TempDir(), "keys.yaml")
	putSeries(from, "/s/", count, strings.Repeat("0123456789abcdef", valueBytes/16+1)[:valueBytes])
	t.Logf("%d keys with values of %d bytes, on %s", count, valueBytes, kind)
	took := measureCommand(t, "export", nil, "etchedutl", "keys", "export", "--prefix", "/s/", "--output", file, "--endpoints", from.Server.URL())
	took += measureCommand(t, "import", nil, "etchedutl", "keys", "import", file, "--apply", "--endpoints", imported.Server.URL())
	imported.AwaitKeys("/s/", int64(count))
	imported.Server.Kill()
	if numberFromEnv(t, "KEYS_MIRROR", 1) == 0 {
		return
	}
	mirrored := start()
	hasLastKey := func() bool {
		response, err := mirrored.KV.Range(t.Context(), &pb.RangeRequest{Key: fmt.Appendf(nil, "/s/%07d", count-1), CountOnly: true})
		require.NoError(t, err)
		return response.Count == 1
	}
	mirror := measureCommand(t, "make-mirror", hasLastKey, "etcdctl", "make-mirror", "--prefix", "/s/", "--endpoints", from.Server.URL(), mirrored.Server.URL())
	mirrored.AwaitKeys("/s/", int64(count))
	t.Logf("export and import together are %.1f times as fast as make-mirror", mirror.Seconds()/took.Seconds())
}

func numberFromEnv(t *testing.T, name string, fallback int) int {
	t.Helper()
	if os.Getenv(name) == "" {
		return fallback
	}
	number, err := strconv.Atoi(os.Getenv(name))
	require.NoError(t, err, name)
	return number
}

// measureCommand runs a program until it succeeds, or else until isDone, and logs its time and peak memory. The memory is
// sampled, because the peak that the kernel reports at the end includes that of this process.
func measureCommand(t *testing.T, name string, isDone func() bool, program string, args ...string) time.Duration {
	t.Helper()
	command := process.Tied(toolCommand(t.Context(), program, args...))
	var stderr lockedBuffer
	command.Stderr = &stderr
	started, ended, peakKB := time.Now(), make(chan error, 1), 0
	require.NoError(t, command.Start())
	defer command.Process.Kill()
	go func() { ended <- command.Wait() }()
	samples := time.Tick(sampleInterval)
	for isRunning := true; isRunning; {
		select {
		case err := <-ended:
			require.NoError(t, err, stderr.String())
			isRunning = false
		case <-samples:
			status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", command.Process.Pid))
			if found := peakResident.FindSubmatch(status); found != nil {
				peakKB, _ = strconv.Atoi(string(found[1]))
			}
			isRunning = isDone == nil || !isDone()
		}
	}
	took := time.Since(started)
	t.Logf("%-11s %8.2f s, peak memory %4d MiB", name, took.Seconds(), peakKB>>10)
	return took
}
