package harness

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"math/big"
	"net"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// Authority signs certificates for one test, and has all files in one folder.
type Authority struct {
	// File has its certificate.
	File string
	// Certificate is that of the authority.
	Certificate *x509.Certificate

	folder   string
	key      *ecdsa.PrivateKey
	serial   int64
	lifetime time.Duration
}

// Pair is a certificate with its key.
type Pair struct {
	CertFile, KeyFile string
	serial            int64
}

// NewAuthority makes a CA with files in a new folder.
func NewAuthority(t testing.TB) *Authority {
	t.Helper()
	return NewAuthorityFor(t, 24*time.Hour)
}

// NewAuthorityFor makes a CA that lasts for so long, as do the certificates that it signs.
func NewAuthorityFor(t testing.TB, lifetime time.Duration) *Authority {
	t.Helper()
	a := &Authority{folder: t.TempDir(), lifetime: lifetime}
	template := a.template("ca")
	template.IPAddresses = nil
	template.IsCA, template.BasicConstraintsValid = true, true
	template.KeyUsage, template.ExtKeyUsage = x509.KeyUsageCertSign|x509.KeyUsageCRLSign, nil
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	require.NoError(t, err)
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	require.NoError(t, err)
	a.Certificate, err = x509.ParseCertificate(der)
	require.NoError(t, err)
	a.key, a.File = key, a.write(t, "ca.crt", "CERTIFICATE", der)
	return a
}

// Sign makes a certificate for clients and for servers on loopback with these names. The common name may be empty.
func (a *Authority) Sign(t testing.TB, commonName string, names ...string) Pair {
	t.Helper()
	template := a.template(commonName)
	template.DNSNames = names
	return a.sign(t, template)
}

// SignChanged makes a certificate like Sign, after a change of its template.
func (a *Authority) SignChanged(t testing.TB, change func(*x509.Certificate)) Pair {
	t.Helper()
	template := a.template("changed")
	change(template)
	return a.sign(t, template)
}

// SignUser makes a certificate for a user of Kubernetes who is in these groups.
func (a *Authority) SignUser(t testing.TB, user string, groups ...string) Pair {
	t.Helper()
	template := a.template(user)
	template.Subject.Organization = groups
	return a.sign(t, template)
}

// Trusting is the configuration of a client that trusts this authority, and has this certificate if it is not empty.
func (a *Authority) Trusting(t testing.TB, own Pair) *tls.Config {
	t.Helper()
	config := &tls.Config{RootCAs: x509.NewCertPool()}
	config.RootCAs.AddCert(a.Certificate)
	if own != (Pair{}) {
		pair, err := tls.LoadX509KeyPair(own.CertFile, own.KeyFile)
		require.NoError(t, err)
		config.Certificates = []tls.Certificate{pair}
	}
	return config
}

func (a *Authority) sign(t testing.TB, template *x509.Certificate) Pair {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	require.NoError(t, err)
	der, err := x509.CreateCertificate(rand.Reader, template, a.Certificate, key.Public(), a.key)
	require.NoError(t, err)
	encoded, err := x509.MarshalPKCS8PrivateKey(key)
	require.NoError(t, err)
	name := template.SerialNumber.String()
	return Pair{
		CertFile: a.write(t, name+".crt", "CERTIFICATE", der), KeyFile: a.write(t, name+".key", "PRIVATE KEY", encoded),
		serial: a.serial,
	}
}

// Revoke writes a list of revoked certificates, and returns its path.
func (a *Authority) Revoke(t testing.TB, revoked ...Pair) string {
	t.Helper()
	list := &x509.RevocationList{Number: big.NewInt(1), ThisUpdate: time.Now(), NextUpdate: time.Now().Add(time.Hour)}
	for _, one := range revoked {
		list.RevokedCertificateEntries = append(list.RevokedCertificateEntries,
			x509.RevocationListEntry{SerialNumber: big.NewInt(one.serial), RevocationTime: time.Now()})
	}
	der, err := x509.CreateRevocationList(rand.Reader, list, a.Certificate, a.key)
	require.NoError(t, err)
	path := filepath.Join(a.folder, "revoked.crl")
	require.NoError(t, os.WriteFile(path, der, 0o600))
	return path
}

func (a *Authority) template(commonName string) *x509.Certificate {
	a.serial++
	return &x509.Certificate{
		SerialNumber: big.NewInt(a.serial), Subject: pkix.Name{CommonName: commonName},
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(a.lifetime),
		IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
		KeyUsage:    x509.KeyUsageDigitalSignature,
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	}
}

func (a *Authority) write(t testing.TB, name, kind string, der []byte) string {
	t.Helper()
	path := filepath.Join(a.folder, name)
	require.NoError(t, os.WriteFile(path, pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}), 0o600))
	return path
}
