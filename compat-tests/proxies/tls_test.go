package proxies

import (
	"crypto/tls"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	. "etched.local/compat-tests/support/harness"
)

func TestAProxyHasTLSOnBothSides(t *testing.T) {
	authority := NewAuthority(t)
	served, own := authority.Sign(t, "server"), authority.Sign(t, "")
	good, revoked := authority.Sign(t, "client"), authority.Sign(t, "revoked")
	list := authority.Revoke(t, revoked)
	etcd, etched := EachAlone(t, func(t *testing.T, kind Kind) string {
		server := Start(t, kind, "--listen-client-urls=https://<client>", "--client-cert-auth",
			"--cert-file="+served.CertFile, "--key-file="+served.KeyFile, "--trusted-ca-file="+authority.File)
		metrics := FreePort(t)
		proxy := StartProxy(t, kind, "grpc-proxy", "--endpoints=https://"+server.Client,
			"--cacert="+authority.File, "--cert="+own.CertFile, "--key="+own.KeyFile,
			"--cert-file="+served.CertFile, "--key-file="+served.KeyFile, "--trusted-ca-file="+authority.File, "--client-crl-file="+list,
			"--listen-cipher-suites=TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256", "--tls-min-version=TLS1.2", "--tls-max-version=TLS1.2",
			"--metrics-addr=https://"+metrics)
		put(t, connectTLS(t, proxy.Address, authority.Trusting(t, good)), "k", "v")
		var seen []string
		for _, client := range []struct {
			name string
			pair Pair
			min  uint16
		}{{"good", good, 0}, {"no certificate", Pair{}, 0}, {"revoked", revoked, 0}, {"TLS 1.3", good, tls.VersionTLS13}} {
			config := authority.Trusting(t, client.pair)
			config.MinVersion = client.min
			caller := http.Client{Transport: &http.Transport{TLSClientConfig: config}, Timeout: Deadline}
			for place, address := range map[string]string{"clients": proxy.Address, "metrics": metrics} {
				answer, err := caller.Get("https://" + address + "/health")
				if err != nil {
					seen = append(seen, fmt.Sprintf("%s: %s: refused", place, client.name))
					continue
				}
				answer.Body.Close()
				seen = append(seen, fmt.Sprintf("%s: %s: %s %s %s", place, client.name, answer.Status,
					tls.VersionName(answer.TLS.Version), tls.CipherSuiteName(answer.TLS.CipherSuite)))
			}
		}
		return sorted(seen)
	})
	if etcd != etched || !strings.Contains(etcd, "200 OK TLS 1.2") || !strings.Contains(etcd, "refused") {
		t.Errorf("ETCD:\n%s\nETCHED:\n%s", etcd, etched)
	}
}

func TestAProxyMakesItsOwnCertificateAndTrustsAnyServer(t *testing.T) {
	authority := NewAuthority(t)
	served := authority.Sign(t, "server")
	each(t, func(t *testing.T, kind Kind) {
		server := Start(t, kind, "--listen-client-urls=https://<client>", "--cert-file="+served.CertFile, "--key-file="+served.KeyFile)
		folder := t.TempDir()
		proxy := StartProxy(t, kind, "grpc-proxy", "--endpoints=https://"+server.Client, "--insecure-skip-tls-verify",
			"--auto-tls", "--data-dir="+folder, "--self-signed-cert-validity=3")
		put(t, connectTLS(t, proxy.Address, &tls.Config{InsecureSkipVerify: true}), "k", "v")
		connection, err := tls.Dial("tcp", proxy.Address, &tls.Config{InsecureSkipVerify: true})
		if err != nil {
			t.Fatal(err)
		}
		defer connection.Close()
		end := connection.ConnectionState().PeerCertificates[0].NotAfter
		if days := time.Until(end).Hours() / 24; days < 3*365-2 || days > 3*365+2 {
			t.Errorf("the certificate is valid for %.0f days", days)
		}
		for _, name := range []string{"cert.pem", "key.pem"} {
			if _, err := os.Stat(filepath.Join(folder, "fixtures", "proxy", name)); err != nil {
				t.Error(err)
			}
		}
	})
}
