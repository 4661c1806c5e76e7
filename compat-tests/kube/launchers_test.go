package kube

// The recipes in CLIENTS.md for tools that start etcd themselves. The tools are imitated, because compiling them takes
// minutes: the flags and the checks are those of controller-runtime's package internal/testing. The benchmark in
// load_envtest_test.go follows the recipe with the real envtest.

import (
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"etched.local/compat-tests/support/harness"
)

// followRecipe runs the first commands below a heading of CLIENTS.md in a shell whose PATH has etched and real etcd.
// `go test` is replaced by `launcher`, which prints the program that it would start. The shell must still find etcd.
func followRecipe(t *testing.T, heading, launcher string) string {
	t.Helper()
	_, section, _ := strings.Cut(string(need(os.ReadFile("../../docs/CLIENTS.md"))), "\n### "+heading+"\n")
	recipe := regexp.MustCompile(`(?m)(^    .*\n)+`).FindString(section)
	bin := t.TempDir()
	for _, name := range []string{"etcd", "etched"} {
		require.NoError(t, os.Symlink(need(filepath.Abs(harness.Binary(name))), filepath.Join(bin, name)))
	}
	require.NoError(t, os.WriteFile(filepath.Join(bin, "go"), []byte("#!/bin/sh\n"+launcher+"\n"), 0o755))
	shell := exec.Command("sh", "-ec", recipe+"command -v etcd")
	shell.Dir = t.TempDir()
	shell.Env = []string{"PATH=" + bin + ":" + os.Getenv("PATH")}
	path, rest, _ := strings.Cut(strings.TrimSpace(harness.MustRun(t, shell)), "\n")
	require.Equal(t, filepath.Join(bin, "etcd"), rest)
	require.True(t, os.SameFile(need(os.Stat(path)), need(os.Stat(harness.Binary("etched")))), path)
	return path
}

// launchStore starts a program with envtest's flags, and waits as envtest does.
func launchStore(t *testing.T, path, client, peer string) *daemon {
	t.Helper()
	store := &daemon{program: path, flags: []string{
		"--advertise-client-urls=http://" + client, "--data-dir=" + t.TempDir(), "--listen-client-urls=http://" + client,
		"--listen-peer-urls=http://" + peer, "--unsafe-no-fsync=true",
	}}
	require.NoError(t, store.launch())
	t.Cleanup(store.Kill)
	harness.Within(t, Deadline, "a healthy store", func() bool {
		require.True(t, store.run.Alive(), store.Log())
		return harness.HTTPStatus("http://"+client+"/health") == http.StatusOK
	})
	return store
}

func TestEnvtestRecipeRunsApiserverOnEtched(t *testing.T) {
	t.Parallel()
	path := followRecipe(t, "Kubernetes controllers with envtest", `echo "$TEST_ASSET_ETCD"`)
	// envtest passes this flag only if the help lists it.
	require.Regexp(t, `(?m)^\s*--unsafe-no-fsync\b`, string(need(exec.Command(path, "--help").CombinedOutput())))
	c := &Cluster{Store: &harness.Server{Client: harness.FreePort(t)}, dir: t.TempDir(), keys: makeKeys(t)}
	c.admin = c.keys.kube.SignUser(t, "admin", "system:masters")
	store := launchStore(t, path, c.Store.Client, harness.FreePort(t))
	apiserver := c.apiserver(t, 1)
	t.Cleanup(apiserver.Kill)
	apiserver.Start(t)
	harness.Within(t, Deadline, "the default namespace", func() bool {
		response, err := apiserver.Ask(t.Context(), http.MethodGet, "/api/v1/namespaces/default", nil)
		return err == nil && response.Code == http.StatusOK
	})
	apiserver.Kill()
	store.Stop(t)
}

func TestLauncherRecipeInstallsEtchedAsEtcd(t *testing.T) {
	t.Parallel()
	path := followRecipe(t, "Launchers that look for `etcd`", "command -v etcd")
	require.Regexp(t, `^etcd Version: 3\.\d+\.\d+\n`, string(need(exec.Command(path, "--version").Output())))
	launchStore(t, path, harness.FreePort(t), "127.0.0.1:0").Stop(t)
}
