package clusters

// What `etchedutl status` learns from etched's own services: releases, settings, sizes, quotas and clients.

import (
	"crypto/rand"
	"crypto/x509"
	"os"
	"regexp"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	. "etched.local/compat-tests/support/harness"
)

func TestStatusShowsReleasesAndDifferentSettingsWithoutBlocking(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, threeEtched, "--auto-compaction-retention=2h").Members
	status := statusVia(t, members[0])
	members[2].Stop(t)
	members[2].Launch(t, "--auto-compaction-retention=120m", "--quota-backend-bytes=2147483648")
	release := regexp.MustCompile(`etched Version: (\S+)`).FindStringSubmatch(RunTool(t, "etched", "--version"))[1]
	require.Contains(t, status.healthy().output, `"release":"`+release+`"`)
	members[2].Stop(t)
	members[2].Launch(t, "--auto-compaction-retention=1h", "--audit-log-outputs="+t.TempDir()+"/secret", "--audit-log-exclude-prefixes=/secret/")
	text := RunTool(t, "etchedutl", "status", "--wait=2m", "--command-timeout=20s", "--endpoints="+members[0].Client)
	require.Contains(t, text, "etched "+release+" as 3.")
	require.Contains(t, text, "WARNING settings-differ")
	require.Contains(t, text, "auto-compaction-retention is 1h at m2; 2h at m0, m1.")
	require.Contains(t, text, "audit-log-outputs is off at m0, m1; on, with exclusions")
	require.NotContains(t, text, "secret")
}

func TestStatusNamesFullPrefixAndMembersThatEnforceNoQuota(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	first := StartCluster(t, []Kind{Etched, Etched, Etcd}).Members[0]
	status := statusVia(t, first)
	status.healthy()
	RunTool(t, "etchedutl", "quota", "set", "/billing/", "10KiB", "--endpoints="+first.Client)
	put(t, client(t, first), "/billing/state", string(make([]byte, 9000)))
	require.Contains(t, status.awaitFindings(2, "prefix-quotas-unenforced", "prefix-quota-near").Evidence, "10.0 KiB limits the prefix /billing/ with 8.8 KiB")
	require.Contains(t, status.requireSettled().output, "not enforced by m2.")
}

func TestStatusNamesLargestPrefixOnlyToUserWhoMayReadIt(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	s := Start(t, Etched, "--quota-backend-bytes=2000000", "--bcrypt-cost=4")
	c, value := client(t, s), make([]byte, 100_000)
	put(t, c, "/web/page", "small")
	for range 17 {
		rand.Read(value)
		put(t, c, "/billing/state", string(value))
	}
	RunTool(t, "etcdctl", "user", "add", "root:root", "--endpoints="+s.Client)
	RunTool(t, "etcdctl", "user", "add", "web:web", "--endpoints="+s.Client)
	RunTool(t, "etcdctl", "auth", "enable", "--endpoints="+s.Client)
	near := statusVia(t, s, "--user=root:root").awaitFindings(2, "quota-near")
	require.Regexp(t, `/billing/.* with 1.6 MiB, mostly history`, near.Evidence)
	require.Contains(t, near.Advice, "etchedutl du")
	report := statusVia(t, s, "--user=web:web").requireSettled()
	require.Contains(t, report.output, "du as a user who may read all keys")
	require.NotContains(t, report.output, "billing")
}

func TestStatusNamesConnectedClientsThatCouldNotReconnect(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	oldCA, newCA := NewAuthorityFor(t, 9000*time.Hour), NewAuthorityFor(t, 9000*time.Hour)
	trusted := t.TempDir() + "/ca.crt"
	trust := func(authorities ...*Authority) {
		var bundle []byte
		for _, authority := range authorities {
			text, err := os.ReadFile(authority.File)
			require.NoError(t, err)
			bundle = append(bundle, text...)
		}
		require.NoError(t, os.WriteFile(trusted+".new", bundle, 0o600))
		require.NoError(t, os.Rename(trusted+".new", trusted))
	}
	sign := func(authority *Authority, name string, days int) Pair {
		return authority.SignChanged(t, func(c *x509.Certificate) {
			c.Subject.CommonName, c.NotBefore, c.NotAfter = name, time.Now().AddDate(0, 0, -90), time.Now().AddDate(0, 0, days)
		})
	}
	trust(oldCA, newCA)
	own := sign(newCA, "server", 365)
	s := Start(t, Etched, "--cert-file="+own.CertFile, "--key-file="+own.KeyFile, "--trusted-ca-file="+trusted, "--client-cert-auth",
		"--listen-client-urls=https://<client>", "--advertise-client-urls=https://<client>")
	connect := func(pair Pair) *clientv3.Client {
		c, err := clientv3.New(clientv3.Config{Endpoints: []string{"https://" + s.Client}, TLS: newCA.Trusting(t, pair)})
		require.NoError(t, err)
		t.Cleanup(func() { c.Close() })
		put(t, c, "k", "v")
		return c
	}
	status := statusVia(t, s, "--cacert="+newCA.File, "--cert="+own.CertFile, "--key="+own.KeyFile)
	straggler := connect(sign(oldCA, "straggler", 365))
	status.healthy()
	trust(newCA)
	require.Regexp(t, `"straggler" \(127\..* would be refused`, status.awaitFindings(2, "client-lockout").Evidence)
	straggler.Close()
	status.healthy()
	connect(sign(newCA, "aging", 5))
	require.Regexp(t, `aging.{1,40} is valid only until`, status.requireSettled().output)
}
