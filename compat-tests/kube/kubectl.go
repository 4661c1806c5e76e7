package kube

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"etched.local/compat-tests/support/harness"
)

// Said is what a run of kubectl printed and how it ended.
type Said struct {
	Code     int
	Out, Err string
}

// Kubectl runs kubectl in the body's namespace with this text as its standard input, and notes what it
// said.
func (c *Case) Kubectl(input string, args ...string) Said {
	c.Helper()
	said := c.kubectl(input, args...)
	c.Notef("kubectl %s: exit %d\n%s%s", strings.Join(args, " "), said.Code, said.Out, said.Err)
	return said
}

// Does runs kubectl, which must end well and print this.
func (c *Case) Does(want, input string, args ...string) {
	c.Helper()
	said := c.Kubectl(input, args...)
	if said.Code != 0 || strings.TrimSpace(said.Out) != want {
		c.Errorf("kubectl %s: exit %d, %q instead of %q; %s", strings.Join(args, " "), said.Code, said.Out, want, said.Err)
	}
}

// Fails runs kubectl, which must fail and say this among other things.
func (c *Case) Fails(want, input string, args ...string) {
	c.Helper()
	said := c.Kubectl(input, args...)
	if said.Code == 0 || !strings.Contains(said.Err, want) {
		c.Errorf("kubectl %s: exit %d, %q instead of a failure with %q", strings.Join(args, " "), said.Code, said.Out+said.Err, want)
	}
}

func (c *Case) kubectl(input string, args ...string) Said {
	c.Helper()
	return c.kubectlWithin(Deadline, input, args...)
}

func (c *Case) kubectlWithin(limit time.Duration, input string, args ...string) Said {
	c.Helper()
	ctx, cancel := context.WithTimeout(c.T.Context(), limit)
	defer cancel()
	command := exec.CommandContext(ctx, program("kubectl"), append([]string{
		"--server=https://" + c.Apiserver().Address, "--namespace=" + c.Namespace,
		"--certificate-authority=" + c.keys.kube.File,
		"--client-certificate=" + c.admin.CertFile, "--client-key=" + c.admin.KeyFile,
		"--cache-dir=" + filepath.Join(c.dir, "kubectl"),
	}, args...)...)
	// Without the kubeconfig and the settings of the user who runs the tests.
	command.Env = []string{"HOME=" + c.dir, "PATH=" + os.Getenv("PATH"), "KUBECONFIG=/dev/null"}
	command.Stdin = strings.NewReader(input)
	stdout, stderr, code := harness.Execute(c, command)
	return Said{code, stdout, stderr}
}
