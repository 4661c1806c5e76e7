package harness

// What a test needs from its surroundings: capabilities of the machine, examples of the crates, and a seed.

import (
	"cmp"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
)

// Needs skips the test unless it has all these capabilities. A capability is `root`, `namespaces`, a variable as
// `$NAME`, a release such as `etcd-3.8`, or a program. `cargo xtask test` reads the missing one from the message.
func Needs(t testing.TB, capabilities ...string) {
	t.Helper()
	for _, capability := range capabilities {
		if !has(capability) {
			t.Skipf("[needs %s]", capability)
		}
	}
}

// The root of a container may not mount, so the user's id is not enough.
var hasRoot = sync.OnceValue(func() bool { return exec.Command("unshare", "--mount", "true").Run() == nil })

var hasNamespaces = sync.OnceValue(func() bool {
	return hasRoot() || exec.Command("unshare", "--map-root-user", "--net", "--mount", "true").Run() == nil
})

func has(capability string) bool {
	switch {
	case capability == "root":
		return hasRoot()
	case capability == "namespaces":
		return hasNamespaces()
	case strings.HasPrefix(capability, "$"):
		return os.Getenv(capability[1:]) != ""
	case capability == "kube-apiserver":
		capability = os.Getenv("KUBE_APISERVER_BIN")
	case strings.HasPrefix(capability, "etcd-"):
		capability = Binary(capability)
	}
	_, err := exec.LookPath(capability)
	return err == nil
}

// Seed is the seed of a random test: ETCHED_SEED, or else 1.
func Seed(t testing.TB) uint64 {
	t.Helper()
	seed, err := strconv.ParseUint(cmp.Or(os.Getenv("ETCHED_SEED"), "1"), 10, 64)
	require.NoError(t, err, "ETCHED_SEED")
	t.Logf("ETCHED_SEED=%d", seed)
	return seed
}

// GateOrAll chooses the seeds, sizes or versions that a test repeats itself with. It returns `all` if ETCHED_TEST_ALL is
// set, as in `cargo xtask test all`.
func GateOrAll[T any](gate, all T) T {
	if os.Getenv("ETCHED_TEST_ALL") != "" {
		return all
	}
	return gate
}

// Example builds an example of a crate, and returns its path.
func Example(t testing.TB, crate, name string) string {
	t.Helper()
	RunProgram(t, "cargo", "build", "--quiet", "--package", crate, "--example", name)
	return filepath.Join(cmp.Or(os.Getenv("CARGO_TARGET_DIR"), "../../target"), "debug", "examples", name)
}
