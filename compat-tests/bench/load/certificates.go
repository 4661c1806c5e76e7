package main

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"math/big"
	"net"
	"os"
	"path/filepath"
	"time"
)

const certificatesCommand = "certificates"

// The files in a folder of certificates. Members and clients all show the same certificate.
const authorityFile, certificateFile, keyFile = "ca.crt", "member.crt", "member.key"

// writeCertificates makes an authority, and a certificate for servers on loopback and for their clients.
func writeCertificates(folder string) error {
	template := func(serial int64, name string) *x509.Certificate {
		return &x509.Certificate{SerialNumber: big.NewInt(serial), Subject: pkix.Name{CommonName: name},
			NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(24 * time.Hour)}
	}
	authority, member := template(1, "authority"), template(2, "member")
	authority.IsCA, authority.BasicConstraintsValid, authority.KeyUsage = true, true, x509.KeyUsageCertSign
	member.IPAddresses, member.KeyUsage = []net.IP{net.IPv4(127, 0, 0, 1)}, x509.KeyUsageDigitalSignature
	member.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth}
	signer, signerErr := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	key, keyErr := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err := errors.Join(signerErr, keyErr); err != nil {
		return err
	}
	writer := func(name, kind string) func([]byte, error) error {
		return func(der []byte, err error) error {
			if err != nil {
				return err
			}
			return os.WriteFile(filepath.Join(folder, name), pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}), 0o600)
		}
	}
	return errors.Join(
		writer(authorityFile, "CERTIFICATE")(x509.CreateCertificate(rand.Reader, authority, authority, signer.Public(), signer)),
		writer(certificateFile, "CERTIFICATE")(x509.CreateCertificate(rand.Reader, member, authority, key.Public(), signer)),
		writer(keyFile, "PRIVATE KEY")(x509.MarshalPKCS8PrivateKey(key)))
}

// clientTLS is what all connections of this program use; nil for none.
var clientTLS *tls.Config

// useCertificates makes all later connections use mutual TLS.
func useCertificates(folder string) error {
	pair, err := tls.LoadX509KeyPair(filepath.Join(folder, certificateFile), filepath.Join(folder, keyFile))
	if err != nil {
		return err
	}
	authority, err := os.ReadFile(filepath.Join(folder, authorityFile))
	if err != nil {
		return err
	}
	clientTLS = &tls.Config{Certificates: []tls.Certificate{pair}, RootCAs: x509.NewCertPool()}
	clientTLS.RootCAs.AppendCertsFromPEM(authority)
	return nil
}
