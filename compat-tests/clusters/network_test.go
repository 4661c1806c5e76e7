package clusters

import (
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/dns/dnsmessage"

	. "etched.local/compat-tests/support/harness"
)

// withPeerTLS are the flags for a peer certificate and a file of CAs, which may be none.
func withPeerTLS(cert Pair, trusted string) []string {
	return []string{"--peer-cert-file=" + cert.CertFile, "--peer-key-file=" + cert.KeyFile, "--peer-trusted-ca-file=" + trusted}
}

func onlyFor(name string) func(*x509.Certificate) {
	return func(c *x509.Certificate) { c.DNSNames, c.IPAddresses = []string{name}, nil }
}

func twoMembers(t *testing.T, flags ...string) []*Server {
	return PrepareCluster(t, []Kind{Etched, Etched}, flags...).Members
}

// startNamed starts prepared members whose peer URLs have this host name, and waits until they have a leader.
func startNamed(t *testing.T, host string, members []*Server) {
	t.Helper()
	url := func(s *Server) string { return strings.Replace(s.PeerURL(), "127.0.0.1", host, 1) }
	var initial []string
	for _, s := range members {
		initial = append(initial, s.Name()+"="+url(s))
	}
	for _, s := range members {
		s.Launch(t, "--initial-advertise-peer-urls="+url(s), "--initial-cluster="+strings.Join(initial, ","))
	}
	for _, s := range members {
		put(t, client(t, s), "k", "v")
	}
}

func requireRenewalAtEachMember(t *testing.T, members []*Server) {
	t.Helper()
	for _, c := range clients(t, members) {
		lease, err := c.Grant(soon(t), 60)
		require.NoError(t, err)
		_, err = c.KeepAliveOnce(soon(t), lease.ID)
		require.NoError(t, err)
	}
}

func fileWith(t *testing.T, text string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "file")
	require.NoError(t, os.WriteFile(path, []byte(text), 0o644))
	return path
}

func TestConnectedMembersSurviveDNSOutage(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	WithNames(t, func(names *Names) {
		ReplaceFile(t, fileWith(t, ""), "/etc/hosts")
		names.Host("peers.test")
		ca := NewAuthority(t)
		members := twoMembers(t, withPeerTLS(ca.SignChanged(t, onlyFor("peers.test")), ca.File)...)
		startNamed(t, "peers.test", members)
		names.Ignore(dnsmessage.TypeA, dnsmessage.TypeAAAA, dnsmessage.TypePTR)
		requireRenewalAtEachMember(t, members)

		// A confirmed name is remembered for 15 s. After that, only the name of the connected members is accepted.
		names.Ignore()
		names.Host("guest.test")
		connects := func(cert Pair) bool { return acceptsPeerCert(t, ca, cert, members[0]) }
		guest := ca.SignChanged(t, onlyFor("guest.test"))
		require.True(t, connects(guest))
		names.Forget("guest.test")
		names.Forget("peers.test")
		require.Eventually(t, func() bool { return !connects(guest) }, time.Minute, time.Second)
		require.True(t, connects(ca.SignChanged(t, onlyFor("peers.test"))))
	})
}

// acceptsPeerCert is whether the peer port accepts a new connection with this certificate.
func acceptsPeerCert(t *testing.T, ca *Authority, cert Pair, s *Server) bool {
	config := ca.Trusting(t, cert)
	config.ServerName = "peers.test"
	httpClient := http.Client{Transport: &http.Transport{TLSClientConfig: config, DisableKeepAlives: true}, Timeout: Deadline}
	response, err := httpClient.Get(s.PeerURL() + "/version")
	return err == nil && response.Body.Close() == nil
}

func TestLeaseRenewalsContinueWhenNewPeerConnectionsFail(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	ca := NewAuthority(t)
	cert := ca.Sign(t, "peer", "peers.test")
	other := string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: NewAuthority(t).Certificate.Raw}))
	trusted := fileWith(t, other+string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: ca.Certificate.Raw})))
	members := twoMembers(t, withPeerTLS(cert, trusted)...)
	startNamed(t, "127.0.0.1", members)
	probed := regexp.MustCompile(`peer_round_trip_time_seconds_count\S* [1-9]`)
	for _, s := range members {
		require.Eventually(t, func() bool { return probed.MatchString(httpBody(s, "/metrics")) }, time.Minute, time.Second/2)
	}
	require.NoError(t, os.Rename(fileWith(t, other), trusted))
	require.False(t, acceptsPeerCert(t, ca, cert, members[0]))
	requireRenewalAtEachMember(t, members)
}

func TestClusterFormsRegardlessOfReverseDNS(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	WithNames(t, func(names *Names) {
		names.Host("m.peers.test")
		expectCluster := func(description, hosts, name string) {
			t.Run(description, func(t *testing.T) {
				ReplaceFile(t, fileWith(t, hosts), "/etc/hosts")
				ca := NewAuthority(t)
				members := twoMembers(t, withPeerTLS(ca.SignChanged(t, onlyFor(name)), ca.File)...)
				startNamed(t, "m.peers.test", members)
				requireRenewalAtEachMember(t, members)
			})
		}
		expectCluster("the second one of the hosts file fits", "127.0.0.1 other.test m.peers.test\n", "*.peers.test")
		names.Reverse("other.test", "m.peers.test")
		expectCluster("the second one of DNS fits", "", "*.peers.test")
		names.Ignore(dnsmessage.TypePTR)
		expectCluster("there is no answer", "", "m.peers.test")
	})
}

func TestClusterFormsIfFirstResolvedAddressIsUnresponsive(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	WithNames(t, func(*Names) {
		ReplaceFile(t, fileWith(t, "::1 peers.test\n127.0.0.1 peers.test\n"), "/etc/hosts")
		members := twoMembers(t)
		for _, address := range []string{members[0].Peer, members[1].Peer, members[0].Client} {
			// A listener whose queue is full answers nothing.
			port := int(netip.MustParseAddrPort(address).Port())
			socket, err := syscall.Socket(syscall.AF_INET6, syscall.SOCK_STREAM|syscall.SOCK_CLOEXEC, 0)
			require.NoError(t, err)
			defer syscall.Close(socket)
			require.NoError(t, syscall.Bind(socket, &syscall.SockaddrInet6{Port: port, Addr: [16]byte{15: 1}}))
			require.NoError(t, syscall.Listen(socket, 0))
			queued, err := net.Dial("tcp", fmt.Sprintf("[::1]:%d", port))
			require.NoError(t, err)
			defer queued.Close()
		}
		startNamed(t, "peers.test", members)

		// The proxies and the tools connect in the same way.
		for _, kind := range []string{"gateway", "grpc-proxy"} {
			address, endpoint := FreePort(t), strings.Replace(members[0].Client, "127.0.0.1", "peers.test", 1)
			command := exec.Command(Binary(string(Etched)), kind, "start", "--listen-addr="+address, "--endpoints="+endpoint)
			command.Dir = t.TempDir()
			Background(t, command)
			get(t, client(t, &Server{Client: address}), "k", "v")
		}
	})
}

func TestEtcdAndEtchedPeersAcceptUnusualCertificates(t *testing.T) {
	t.Parallel()
	WithNames(t, func(*Names) {
		ReplaceFile(t, fileWith(t, "127.0.0.1 m.etcd\n"), "/etc/hosts")
		ca := NewAuthority(t)
		text, err := os.ReadFile(ca.File)
		require.NoError(t, err)
		standardCert := ca.Sign(t, "peer", "m.etcd")
		unusualCert := ca.SignChanged(t, func(c *x509.Certificate) {
			c.DNSNames, c.ExtKeyUsage = []string{"*.etcd"}, []x509.ExtKeyUsage{x509.ExtKeyUsageAny}
			policies := []byte{0x30, 7, 0x30, 5, 6, 3, 42, 3, 4}
			c.ExtraExtensions = []pkix.Extension{{Id: []int{2, 5, 29, 32}, Critical: true, Value: policies}}
		})
		expectCluster := func(description string, cert Pair, trusted string, variables ...string) {
			t.Run(description, func(t *testing.T) {
				t.Parallel()
				members := PrepareCluster(t, []Kind{Etched, Etcd}, withPeerTLS(cert, trusted)...).Members
				for _, s := range members {
					s.SetEnv(variables...)
				}
				startNamed(t, "m.etcd", members)
				// One direction would be enough for a leader.
				Eventually(t, "a stream to etcd", func() bool { return strings.Contains(members[0].Log(), "stream-reader-type") })
			})
		}
		expectCluster("a short wildcard, any usage and critical policies", unusualCert, ca.File)
		expectCluster("cut blocks", standardCert, fileWith(t, fmt.Sprintf("%s\n%s%[1]s", text[:100], text)))
		expectCluster("SSL_CERT_FILE", standardCert, "", "SSL_CERT_FILE="+ca.File)
		expectCluster("SSL_CERT_DIR", standardCert, "", "SSL_CERT_DIR="+filepath.Dir(fileWith(t, string(text))))
	})
}

func TestBadCertReloadKeepsPeersConnected(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	ca := NewAuthority(t)
	cert := ca.Sign(t, "peer")
	members := twoMembers(t, withPeerTLS(cert, ca.File)...)
	startNamed(t, "127.0.0.1", members)
	bad := ca.SignChanged(t, func(c *x509.Certificate) { c.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth} })
	require.NoError(t, os.Rename(bad.KeyFile, cert.KeyFile))
	require.NoError(t, os.Rename(bad.CertFile, cert.CertFile))
	require.NoError(t, os.Truncate(ca.File, 0))
	requireRenewalAtEachMember(t, members)
	for _, s := range members {
		require.Contains(t, httpBody(s, "/metrics"), `etched_certificate_reload_failed{port="peer"} 1`)
		awaitLine(t, s, "lacks the usage clientAuth")
		awaitLine(t, s, "the file has no certificate")
	}
}

func TestLastGoodCertificatesSurviveSnapshotInstall(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	ca := NewAuthority(t)
	cert := ca.Sign(t, "peer")
	flags := append(withPeerTLS(cert, ca.File), "--snapshot-count=5", "--snapshot-catchup-entries=1")
	members, relays := behindRelays(t, []Kind{Etched, Etched, Etched}, 0, flags...)
	require.NoError(t, os.Truncate(cert.CertFile, 0))
	require.NoError(t, os.Truncate(ca.File, 0))
	lagging, writer := members[2], client(t, members[0])
	Within(t, 2*time.Minute, "a snapshot", func() bool {
		signal(t, lagging, syscall.SIGSTOP)
		for _, relay := range relays {
			relay.Reset()
		}
		for range 20 {
			put(t, writer, "k", "v")
		}
		// A leader keeps the entries that its store's file lacks.
		for _, s := range members[:2] {
			_, _ = client(t, s).Defragment(soon(t), s.Client)
		}
		put(t, writer, "k", "v")
		signal(t, lagging, syscall.SIGCONT)
		get(t, client(t, lagging), "k", "v")
		return hasSnapshot(lagging)
	})
	put(t, client(t, lagging), "after", "v")
	Eventually(t, "the metric", func() bool {
		return strings.Contains(httpBody(lagging, "/metrics"), `etched_certificate_reload_failed{port="peer"} 1`)
	})
}

func TestMembersIgnoreHTTPProxyVariables(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	WithNames(t, func(names *Names) {
		names.Host("peers.test")
		ca := NewAuthority(t)
		members := twoMembers(t, withPeerTLS(ca.Sign(t, "peer", "peers.test"), ca.File)...)
		for _, s := range members {
			s.SetEnv("HTTPS_PROXY=http://proxy.test:1", "HTTP_PROXY=http://proxy.test:1", "NO_PROXY=")
		}
		startNamed(t, "peers.test", members)
		require.False(t, names.Asked("proxy.test"))
	})
}

//test:timed
func TestServerPauseDoesNotConsumeLeaseTTL(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	s := Start(t, Etched)
	c := client(t, s)
	abandoned, err := c.Grant(soon(t), 2)
	require.NoError(t, err)
	kept, err := c.Grant(soon(t), 9)
	require.NoError(t, err)
	signal(t, s, syscall.SIGSTOP)
	time.Sleep(9500 * time.Millisecond) // The pause itself.
	signal(t, s, syscall.SIGCONT)
	Eventually(t, "the expiry of the shorter lease", func() bool {
		ttl, err := c.TimeToLive(soon(t), abandoned.ID)
		return err == nil && ttl.TTL < 0
	})
	_, err = c.KeepAliveOnce(soon(t), kept.ID)
	require.NoError(t, err)
}
