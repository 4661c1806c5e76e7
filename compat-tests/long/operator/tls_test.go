// The certificates of a cluster that requires them from clients and peers. Without any, the cluster uses plain HTTP.

package operator

import (
	"crypto/tls"
	"testing"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"etched.local/compat-tests/support/harness"
)

type certificates struct {
	// clients signs the certificates of the client port. Peers have another CA.
	clients     *harness.Authority
	serverFlags []string
	// root is the operator's configuration.
	root *tls.Config
}

func newCertificates(t *testing.T) *certificates {
	clientCA := harness.NewAuthority(t)
	server := clientCA.Sign(t, "server")
	peerCA := harness.NewAuthority(t)
	peer := peerCA.Sign(t, "peer")
	return &certificates{clients: clientCA, root: clientCA.Trusting(t, clientCA.Sign(t, "root")), serverFlags: []string{
		"--client-cert-auth", "--trusted-ca-file", clientCA.File, "--cert-file", server.CertFile, "--key-file", server.KeyFile,
		"--peer-client-cert-auth", "--peer-trusted-ca-file", peerCA.File, "--peer-cert-file", peer.CertFile, "--peer-key-file", peer.KeyFile,
	}}
}

// toolFlags make etcdctl or etchedutl act as this user.
func (c *certificates) toolFlags(t *testing.T, user string) []string {
	cert := c.clients.Sign(t, user)
	return []string{"--cacert", c.clients.File, "--cert", cert.CertFile, "--key", cert.KeyFile}
}

func (c *cluster) url(address string) string {
	if c.certificates == nil {
		return "http://" + address
	}
	return "https://" + address
}

func (c *cluster) transport() credentials.TransportCredentials {
	if c.certificates == nil {
		return insecure.NewCredentials()
	}
	return credentials.NewTLS(c.certificates.root)
}
