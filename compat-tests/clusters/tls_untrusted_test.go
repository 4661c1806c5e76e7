package clusters

// Callers without a valid certificate, and a cluster with mutual TLS on every port.

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"fmt"
	"io"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	. "etched.local/compat-tests/support/harness"
	"etched.local/compat-tests/support/process"
)

// floodLimit ends a flood that its test fails to stop.
const floodLimit = 2 * time.Minute

// untrustedCaller is one kind of caller. `call` returns when the server has closed the connection.
type untrustedCaller struct {
	name    string
	callers int
	call    func(net.Conn)
}

func presenting(pair tls.Certificate) func(net.Conn) {
	config := &tls.Config{
		InsecureSkipVerify:   true,
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &pair, nil },
	}
	return func(connection net.Conn) { _, _ = io.Copy(io.Discard, tls.Client(connection, config)) }
}

// foreignChain is well-formed, but leads to no trusted CA. Each link costs the server a signature check.
func foreignChain(t *testing.T, curve elliptic.Curve, length int) tls.Certificate {
	key, err := ecdsa.GenerateKey(curve, rand.Reader)
	require.NoError(t, err)
	link := func(n int) *x509.Certificate {
		return &x509.Certificate{
			Subject: pkix.Name{CommonName: fmt.Sprint(n)}, NotAfter: time.Now().Add(time.Hour), IsCA: true, BasicConstraintsValid: true,
		}
	}
	pair := tls.Certificate{PrivateKey: key}
	for n := range length {
		der, err := x509.CreateCertificate(rand.Reader, link(n), link(n+1), key.Public(), key)
		require.NoError(t, err)
		pair.Certificate = append(pair.Certificate, der)
	}
	return pair
}

func clientHello(t *testing.T) []byte {
	clientEnd, serverEnd := net.Pipe()
	defer serverEnd.Close()
	go presenting(tls.Certificate{})(clientEnd)
	hello := make([]byte, 16<<10)
	length, err := serverEnd.Read(hello)
	require.NoError(t, err)
	return hello[:length]
}

func refusedCallers(t *testing.T) []untrustedCaller {
	oversized := foreignChain(t, elliptic.P256(), 1)
	for n := range 9000 {
		oversized.Certificate = append(oversized.Certificate, []byte{byte(n >> 8), byte(n)})
	}
	return []untrustedCaller{
		{"foreign certificate", 32, presenting(foreignChain(t, elliptic.P256(), 1))},
		{"oversized list", 32, presenting(oversized)},
		{"long chain", 32, presenting(foreignChain(t, elliptic.P521(), 100))},
	}
}

func silentCallers(t *testing.T) []untrustedCaller {
	sending := func(message []byte) func(net.Conn) {
		return func(connection net.Conn) {
			_, _ = connection.Write(message)
			_, _ = io.Copy(io.Discard, connection)
		}
	}
	return []untrustedCaller{{"silent", 2000, sending(nil)}, {"silent after hello", 2000, sending(clientHello(t))}}
}

func (s untrustedCaller) callOnce(ctx context.Context, address string, connected func()) {
	connection, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	connected()
	if err != nil {
		return
	}
	// A reset leaves no socket in TIME_WAIT, so the flood does not use up the ports.
	_ = connection.(*net.TCPConn).SetLinger(0)
	defer connection.Close()
	defer context.AfterFunc(ctx, func() { connection.Close() })()
	s.call(connection)
}

// flood returns when all callers have connected. They call again and again until the test ends.
func (s untrustedCaller) flood(t *testing.T, address string) {
	ctx, cancel := context.WithTimeout(t.Context(), floodLimit)
	var connected, finished sync.WaitGroup
	t.Cleanup(finished.Wait)
	t.Cleanup(cancel)
	connected.Add(s.callers)
	for range s.callers {
		done := sync.OnceFunc(connected.Done)
		finished.Go(func() {
			defer done()
			for calls := 0; calls < 100_000 && ctx.Err() == nil; calls++ {
				s.callOnce(ctx, address, done)
			}
		})
	}
	connected.Wait()
}

type mutualCluster struct {
	*Cluster
	secured *ClientTLS
	metrics map[*Server]string
}

func startMutualCluster(t *testing.T, kinds ...Kind) mutualCluster {
	ca := NewAuthority(t)
	pair := ca.Sign(t, "")
	flags := []string{"--listen-client-urls=https://<client>", "--advertise-client-urls=https://<client>"}
	for _, side := range []string{"--", "--peer-"} {
		flags = append(flags, side+"cert-file="+pair.CertFile, side+"key-file="+pair.KeyFile, side+"trusted-ca-file="+ca.File, side+"client-cert-auth")
	}
	c := mutualCluster{PrepareCluster(t, kinds, flags...), &ClientTLS{Authority: ca, Own: pair}, map[*Server]string{}}
	for _, s := range c.Members {
		s.Secured = c.secured
		c.metrics[s] = FreePort(t)
		s.SetEnv("ETCD_LISTEN_METRICS_URLS=https://" + c.metrics[s])
	}
	c.Begin(t)
	return c
}

// threadTime is the CPU time of the running threads whose names begin with the prefix.
func threadTime(s *Server, prefix string) (sum time.Duration) {
	for _, thread := range process.Threads(s.Pid()) {
		if strings.HasPrefix(thread.Name, prefix) {
			sum += time.Duration(thread.CPUSeconds * float64(time.Second))
		}
	}
	return sum
}
