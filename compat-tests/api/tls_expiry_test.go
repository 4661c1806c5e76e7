package api

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"net"
	"net/http"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	. "etched.local/compat-tests/support/harness"
)

func daysLeft(days int) change {
	return func(c *x509.Certificate) { c.NotAfter = time.Now().AddDate(0, 0, days) }
}

func TestExpiringCertificatesAppearInLogAndMetrics(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	files, ca := newFolder(t), root("old ca", p256(), daysLeft(20))
	flags := files.serverPair(ca.sign("server", p256(), daysLeft(300)))
	s := Start(t, Etched, append(flags, bothOnOne, "--trusted-ca-file="+files.authorities(ca))...)
	metricsFor := func(clientCert *made) string {
		httpClient := http.Client{Transport: &http.Transport{TLSClientConfig: trusting(ca, clientCert, 0), DisableKeepAlives: true}}
		response := need(httpClient.Get("https://" + s.Client + "/metrics"))
		defer response.Body.Close()
		return string(need(io.ReadAll(response.Body)))
	}
	billing := ca.sign("billing", p256(), daysLeft(10))
	for kind, cert := range map[string]*made{"ca": ca, "caller": billing} {
		line := fmt.Sprintf(`{kind=%q,name=%q,port="client"} %d`, kind, cert.cert.Subject.CommonName, cert.cert.NotAfter.Unix())
		require.Contains(t, metricsFor(billing), "etched_certificate_expiry_timestamp_seconds"+line)
	}
	const warning = "a certificate expires soon"
	Eventually(t, "two warnings", func() bool { return len(s.Lines(warning)) == 2 })
	require.Equal(t, "old ca", s.Lines(warning)[0].Text("name"))
	require.Equal(t, "billing", s.Lines(warning)[1].Text("name"))
	require.NotContains(t, metricsFor(ca.sign("billing", p256(), daysLeft(300))), "billing")
}

func TestRunningServerRenewsAutoTLSCertificate(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	s := Start(t, Etched, bothOnOne, "--auto-tls")
	servedCert := func() *x509.Certificate {
		conn := need(tls.Dial("tcp", s.Client, &tls.Config{InsecureSkipVerify: true}))
		defer conn.Close()
		return conn.ConnectionState().PeerCertificates[0]
	}
	first := servedCert()
	folder{t, filepath.Join(s.DataDir, "fixtures", "client")}.serverPair(root("old", p256(), daysLeft(10)))
	Eventually(t, "a new certificate", func() bool {
		current := servedCert()
		return !current.Equal(first) && current.NotAfter.After(time.Now().AddDate(0, 0, 300))
	})
}

func TestCAFileWithoutCertificateIsLogged(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	files, ca := newFolder(t), root("ca", p256())
	withBOM := files.write("ca.pem", append([]byte("\xef\xbb\xbf"), ca.pem()...))
	s := Start(t, Etched, append(files.serverPair(ca.sign("server", p256())), bothOnOne, "--trusted-ca-file="+withBOM)...)
	require.NotEmpty(t, s.Lines("the CA file has no certificate"))
}

func TestPortProbesThatResetConnectionLogNoWarning(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	s := Start(t, Etched, "--listen-client-urls=https://<client>", "--auto-tls", "--log-level=debug")
	const checks, message = 5, "rejected connection"
	var conns []*net.TCPConn
	for range checks {
		conns = append(conns, need(net.Dial("tcp", s.Client)).(*net.TCPConn))
	}
	// A start drops closed connections from its backlog without a line. This handshake shows that all were accepted.
	defer need(tls.Dial("tcp", s.Client, &tls.Config{InsecureSkipVerify: true})).Close()
	for _, conn := range conns {
		require.NoError(t, conn.SetLinger(0))
		require.NoError(t, conn.Close())
	}
	Eventually(t, "a line for each check", func() bool { return len(s.Lines(message)) == checks })
	for _, line := range s.Lines(message) {
		require.Equal(t, "debug", line.Text("level"))
	}
}
