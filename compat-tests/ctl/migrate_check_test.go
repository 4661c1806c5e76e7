package ctl

// The rehearsal, `migrate --check` and the start agree.

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"etched.local/compat-tests/support/harness"
)

func TestMigrationChecksPassOnlyIfServerWouldStart(t *testing.T) {
	harness.EachKind(t, []harness.Kind{etcd3516}, func(t *testing.T, kind harness.Kind) {
		// The check waits longer for a response if the election timeout is longer.
		const longElectionTimeout = "--election-timeout=5000"
		members := harness.StartCluster(t, []harness.Kind{kind, kind}, "--peer-auto-tls", "--bcrypt-cost=4").Members
		awaitClusterVersion(t, members, etcd35)
		s, snapshot, unit := members[0], filepath.Join(t.TempDir(), "snapshot"), filepath.Join(t.TempDir(), "etcd.service")
		caseOn(t, s).Must("snapshot", "save", snapshot)
		populate(caseOn(t, s))
		s.Stop(t)
		check := func(want int, flags ...string) string {
			t.Helper()
			require.NoError(t, os.WriteFile(unit, []byte("[Service]\nExecStart=/usr/bin/etcd "+strings.Join(flags, " ")), 0o600))
			stdout, stderr, code := execute(t, "etchedutl", "migrate", "--check", "--data-dir", s.DataDir, "--settings", unit)
			require.Equal(t, want, code, "%s%s", stdout, stderr)
			return stdout + stderr
		}
		before := sums(t, s.DataDir)
		const reason = "member m1 runs etcd 3.5.16, which applies transactions without permission"
		require.Contains(t, check(1, "--peer-auto-tls", longElectionTimeout), reason)
		require.Regexp(t, "(?s)before 3.5.30.*then stop all members", rehearse(t, 0, snapshot, s.DataDir, "--settings", unit))
		checked(t, s.DataDir, "could not be queried", "before 3.5.30", "add --settings")
		s.Kind = harness.Etched
		require.Contains(t, s.Refused(t, longElectionTimeout), reason)
		unchanged(t, s.DataDir, before)

		members[1].Kill()
		for flag, message := range map[string]string{
			"--enable-v2":                            "does not serve the v2 API",
			"--peer-auto-tls=false":                  "KeyFile and CertFile are not presented",
			"--log-outputs=" + unit + ".missing/log": unit + ".missing",
		} {
			require.Contains(t, check(1, "--peer-auto-tls", "--listen-peer-urls="+s.PeerURL(), flag), message)
			require.Contains(t, rehearse(t, 1, snapshot, s.DataDir, "--settings", unit), message)
			require.Contains(t, s.Refused(t, flag), message)
		}
		require.Contains(t, check(0, "--peer-auto-tls", "--data-dir="+t.TempDir()), "WARNING: the settings specify")
		require.Contains(t, check(0, "--peer-auto-tls", "\nEnvironmentFile=-"+unit+".missing"), unit+".missing")
		require.NotContains(t, check(0, "--peer-auto-tls"), "WARNING")
		switchToEtched(t, members)
	})
}
