//go:build load

package kube

// Runs the tests of the controller in the module envtest/ with the real envtest, which starts its own control plane.

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"etched.local/compat-tests/support/harness"
)

const envtestModule = "envtest"

// envtestSuite is the compiled tests of the controller.
type envtestSuite struct {
	binary string
	// assets is a directory like that of setup-envtest: it has kube-apiserver, kubectl and the real etcd.
	assets string
}

// buildEnvtestSuite compiles the tests once, so that no measurement includes the compiler.
func buildEnvtestSuite(t *testing.T) envtestSuite {
	t.Helper()
	suite := envtestSuite{binary: filepath.Join(t.TempDir(), "controller.test"), assets: t.TempDir()}
	harness.RunProgram(t, "go", "-C", envtestModule, "test", "-c", "-o", suite.binary, ".")
	for name, path := range map[string]string{
		"etcd": harness.Binary("etcd"), "kube-apiserver": program("kube-apiserver"), "kubectl": program("kubectl"),
	} {
		require.NoError(t, os.Symlink(need(filepath.Abs(path)), filepath.Join(suite.assets, name)))
	}
	return suite
}

// measure runs the tests once. The only change for etched is the variable that the recipe in CLIENTS.md sets.
func (s envtestSuite) measure(t *testing.T, store harness.Kind, results *waits) {
	command := exec.Command(s.binary)
	command.Dir = envtestModule
	command.Env = []string{"HOME=" + t.TempDir(), "TMPDIR=" + t.TempDir(), "KUBEBUILDER_ASSETS=" + s.assets}
	wantStore := filepath.Join(s.assets, "etcd")
	if store == harness.Etched {
		wantStore = followRecipe(t, "Kubernetes controllers with envtest", `echo "$TEST_ASSET_ETCD"`)
		command.Env = append(command.Env, "TEST_ASSET_ETCD="+wantStore)
	}
	start := time.Now()
	output, err := command.CombinedOutput()
	took := time.Since(start)
	require.NoError(t, err, "%s", output)
	require.Equal(t, wantStore, labelledValue(t, "store", output))
	results.add("envtest: the whole run", store, took)
	results.add("envtest: only the tests", store, need(time.ParseDuration(labelledValue(t, "tests", output))))
}

// labelledValue returns the value of the line `label: value`.
func labelledValue(t *testing.T, label string, output []byte) string {
	t.Helper()
	match := regexp.MustCompile(`(?m)^` + label + `: (.+)$`).FindSubmatch(output)
	require.NotNil(t, match, "%s", output)
	return string(match[1])
}
