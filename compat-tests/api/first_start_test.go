package api

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	. "etched.local/compat-tests/support/harness"
)

func TestDefaultFirstStartLogsNoWarnings(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	s := Start(t, Etched, "--name=default", "--warning-apply-duration=1h")
	for line := range strings.Lines(s.Log()) {
		// The machine causes the first one, and the variables of the test runner, such as ETCD_BIN, cause the second.
		if !strings.Contains(line, "slow fdatasync") && !strings.Contains(line, "unrecognized environment variable") {
			require.NotContains(t, line, `"level":"warn"`)
		}
	}
}

func TestStartupWarnsOnlyIfPeerPortTrustsClientCA(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	ca, sameNameCA := root("ca", p256()), root("ca", p256())
	for name, setup := range map[string]struct {
		clientCAs []*made
		allowed   string
		warnings  int
	}{
		"one CA of a bundle":      {[]*made{sameNameCA, ca}, "", 1},
		"an intermediate CA":      {[]*made{ca.sign("clients", p256(), authority)}, "", 1},
		"another CA of that name": {[]*made{sameNameCA}, "", 0},
		"only members by name":    {[]*made{ca}, "member", 0},
	} {
		t.Run(name, func(t *testing.T) {
			files := newFolder(t)
			flags := []string{bothOnOne, "--listen-peer-urls=https://<peer>", "--peer-trusted-ca-file=" + files.authorities(ca),
				"--trusted-ca-file=" + newFolder(t).authorities(setup.clientCAs...)}
			for _, flag := range files.serverPair(ca.sign("member", p256())) {
				flags = append(flags, flag, "--peer"+flag[1:])
			}
			if setup.allowed != "" {
				flags = append(flags, "--peer-cert-allowed-cn="+setup.allowed)
			}
			require.Len(t, Start(t, Etched, flags...).Lines("clients and members share a CA"), setup.warnings)
		})
	}
}

func TestShortRSAKeyErrorNamesKeySize(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	flags := newFolder(t).serverPair(root("ca", p256()).sign("server", rsaKey(1024)))
	run := Refused(t, Etched, nil, append(flags, "--data-dir=<data>", "--listen-peer-urls=http://<peer>",
		"--listen-client-urls=https://<client>", "--advertise-client-urls=https://<client>")...)
	require.Contains(t, run.Output, "the RSA key has 1024 bits")
}
