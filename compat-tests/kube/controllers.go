package kube

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"etched.local/compat-tests/support/harness"
)

// startControllers runs the requested number of controller-managers, and one scheduler, until the test ends. It does not wait
// until they are ready, because the tests wait for the results of their work.
func (c *Cluster) startControllers(t testing.TB) {
	t.Helper()
	for number := range c.options.Managers {
		c.Managers = append(c.Managers, c.controller(t, "kube-controller-manager", number+1,
			"--use-service-account-credentials=true",
			"--service-account-private-key-file="+c.keys.accounts.KeyFile,
			"--root-ca-file="+c.keys.kube.File,
		))
	}
	if c.options.Managers > 0 {
		c.Scheduler = c.controller(t, "kube-scheduler", 1)
	}
	for _, p := range append([]*daemon{c.Scheduler}, c.Managers...) {
		if p == nil {
			continue
		}
		require.NoError(t, p.launch())
		t.Cleanup(p.Kill)
	}
}

// controller is a program that works on the first apiserver, under the name that RBAC knows it by.
func (c *Cluster) controller(t testing.TB, program string, number int, flags ...string) *daemon {
	t.Helper()
	name := fmt.Sprintf("%s-%d", program, number)
	return &daemon{
		program: program,
		flags: append([]string{
			"--kubeconfig=" + c.kubeconfig(t, name, c.keys.kube.SignUser(t, "system:"+program)),
			// Its own port says nothing that the tests ask.
			"--secure-port=0",
			// By itself it asks 20 times a second, which is what a test would measure.
			"--kube-api-qps=400", "--kube-api-burst=800",
		}, flags...),
	}
}

// AdminKubeconfig writes a kubeconfig file with all permissions, and returns its path.
func (c *Cluster) AdminKubeconfig(t testing.TB) string {
	t.Helper()
	return c.kubeconfig(t, "admin", c.admin)
}

// kubeconfig writes the file with which a program talks to the first apiserver as the user of this certificate.
func (c *Cluster) kubeconfig(t testing.TB, name string, own harness.Pair) string {
	t.Helper()
	config := Object{
		"apiVersion": "v1", "kind": "Config", "current-context": "it",
		"clusters": []Object{{"name": "it", "cluster": Object{
			"server": "https://" + c.Apiservers[0].Address, "certificate-authority": c.keys.kube.File}}},
		"users": []Object{{"name": "it", "user": Object{
			"client-certificate": own.CertFile, "client-key": own.KeyFile}}},
		"contexts": []Object{{"name": "it", "context": Object{"cluster": "it", "user": "it"}}},
	}
	file := filepath.Join(c.dir, name+".kubeconfig")
	require.NoError(t, os.WriteFile(file, asJSON(config), 0o600))
	return file
}
