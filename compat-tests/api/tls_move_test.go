package api

// What `etchedutl migrate --check` says about certificates that only etcd accepts.

import (
	"crypto/elliptic"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"net"
	"os/exec"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	. "etched.local/compat-tests/support/harness"
)

// tlsSettings is a config file that gives the clients or the peers TLS with these certificates.
func tlsSettings(t *testing.T, side string, cert *made, trusted ...*made) string {
	files := newFolder(t)
	chain := cert.pem()
	for _, issuer := range cert.rest {
		chain = append(chain, issuer.pem()...)
	}
	key := pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: need(x509.MarshalPKCS8PrivateKey(cert.key))})
	url := "https://" + FreePort(t)
	return files.write("etcd.yaml", fmt.Appendf(nil,
		"listen-%[1]s-urls: %[2]s\nadvertise-client-urls: %[2]s\n"+
			"%[1]s-transport-security:\n  cert-file: %[3]s\n  key-file: %[4]s\n  trusted-ca-file: %[5]s\n",
		side, url, files.write("cert.pem", chain), files.write("key.pem", key), files.authorities(trusted...)))
}

// stoppedMember is the data directory of an etcd that has learners with these URLs.
func stoppedMember(t *testing.T, learners ...string) string {
	server := Start(t, Etcd)
	for _, url := range learners {
		request := &pb.MemberAddRequest{PeerURLs: []string{url}, IsLearner: true}
		_, err := pb.NewClusterClient(server.Dial(t)).MemberAdd(t.Context(), request)
		require.NoError(t, err)
	}
	server.Stop(t)
	return server.DataDir
}

func TestMigrateCheckReportsCertificatesOnlyEtcdAccepts(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	// etcd looks up the host of a learner, so the test has its own name server.
	WithNames(t, func(*Names) {
		standalone := stoppedMember(t)
		inCluster := stoppedMember(t, "https://"+FreePort(t))
		oddHost := stoppedMember(t, "https://etcd.1:2380")
		ca := root("ca", p256())
		weak := root("weak", rsaKey(1024))
		small := root("small", curve(elliptic.P224()))
		valid := ca.sign("a", p256())
		signedByWeak := ca.sign("middle", weak.key, authority).sign("a", p256())
		mapped := forge(ca.sign("middle", p256(), authority, func(c *x509.Certificate) {
			c.ExcludedIPRanges = []*net.IPNet{{IP: net.IP{10, 0, 0, 0}, Mask: net.CIDRMask(8, 32)}}
		}), "a", false, withExtension(idAlternativeNames, element(tagSequence, element(tagIP, []byte(net.IPv4(10, 0, 0, 1))))))
		for _, row := range []struct {
			name, data, settings, words string
			passes                      bool
		}{
			{"sound clients", standalone, tlsSettings(t, "client", valid, ca), "", true},
			{"sound members", inCluster, tlsSettings(t, "peer", valid, ca), "", true},
			{"only a weak CA", standalone, tlsSettings(t, "client", valid, weak), "TLS for clients: .*ca.pem: the RSA key has 1024 bits", false},
			{"only P-224", standalone, tlsSettings(t, "client", valid, small), "TLS for clients: .*ca.pem: the curve P-224", false},
			{"one weak CA", standalone, tlsSettings(t, "client", valid, weak, ca), "not usable.*weak.*1024 bits", true},
			{"a weak own key", standalone, tlsSettings(t, "client", ca.sign("a", weak.key), ca), "1024 bits", false},
			{"a weak root", inCluster, tlsSettings(t, "peer", weak.sign("a", p256()), weak, ca), "TLS for members: .*1024 bits", false},
			{"a weak intermediate", inCluster, tlsSettings(t, "peer", signedByWeak, ca), "TLS for members: .*1024 bits", false},
			{"no other member", standalone, tlsSettings(t, "peer", signedByWeak, ca), "", true},
			{"a mapped address", inCluster, tlsSettings(t, "peer", mapped, ca), "TLS for members: .*IPv4-mapped", false},
			{"a numeric label", oddHost, tlsSettings(t, "peer", valid, ca), "etcd.1:2380.* is not a valid DNS name", false},
		} {
			check := exec.Command(Binary("etchedutl"), "migrate", "--check", "--data-dir", row.data, "--settings", row.settings)
			output, err := check.CombinedOutput()
			assert.Equal(t, row.passes, err == nil, "%s: %s", row.name, output)
			assert.Regexp(t, row.words, string(output), row.name)
		}
	})
}
