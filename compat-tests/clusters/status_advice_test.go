package clusters

// `etchedutl status` says only what it has observed, and its commands reach only the observed cluster.

import (
	"crypto/rand"
	"crypto/tls"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	. "etched.local/compat-tests/support/harness"
)

func TestStatusAdviceIgnoresEndpointsInShellEnvironment(t *testing.T) {
	EachKind(t, []Kind{Etched, Etcd}, func(t *testing.T, kind Kind) {
		full, other := Start(t, kind, "--quota-backend-bytes=1000000"), Start(t, kind)
		fullClient, otherClient, value := client(t, full), client(t, other), make([]byte, 100_000)
		// The other server gets more revisions, so that it would accept the compaction.
		Within(t, time.Minute, "a full store", func() bool {
			put(t, otherClient, "k", "v")
			rand.Read(value)
			_, err := fullClient.Put(soon(t), "k", string(value))
			return err != nil && strings.Contains(err.Error(), "space exceeded")
		})
		status := statusVia(t, full)
		alarm := status.awaitFindings(3, "alarm-nospace")
		require.Contains(t, alarm.Advice, "discards")
		alarm.runCommand(t, other)
		_, err := otherClient.Get(soon(t), "k", clientv3.WithRev(2))
		require.NoError(t, err)
		status.healthy()
	})
}

func TestStatusReportsUnknownForRefusedAdvertisedClientURL(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, threeEtched, StableLeader, "--advertise-client-urls=http://"+FreePort(t)).Members
	report := statusVia(t, members[0]).await("two unknown members", func(report statusReport) bool {
		return strings.Contains(report.output, `"takesWrites":true`) && strings.Count(report.output, `"state":"unknown"`) == 2
	})
	require.Nil(t, report.CanLose)
	require.NotContains(t, report.output, "member-catching-up")
	statusVia(t, members[0], "--endpoints="+members[1].Client, "--endpoints="+members[2].Client).healthy()
}

func TestStatusNeedsSeparateHTTPPortOfEtcdAndDetectsClockDrift(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, []Kind{Etched, Etched, Etcd}, StableLeader).Members
	var drift atomic.Int64
	var endpoints []string
	for _, s := range members {
		target := &url.URL{Scheme: "http", Host: FreePort(t)}
		s.Kill()
		s.Launch(t, "--listen-client-http-urls="+target.String())
		// A proxy shifts the date that the last member has sent.
		proxy := httputil.NewSingleHostReverseProxy(target)
		proxy.ModifyResponse = func(response *http.Response) error {
			date, err := http.ParseTime(response.Header.Get("Date"))
			if s == members[2] {
				response.Header.Set("Date", date.Add(time.Duration(drift.Load())).Format(http.TimeFormat))
			}
			return err
		}
		server := httptest.NewServer(proxy)
		t.Cleanup(server.Close)
		endpoints = append(endpoints, "--endpoints="+server.URL)
	}
	report := statusVia(t, members[0]).await("the gap", func(report statusReport) bool {
		return strings.Contains(report.output, "--listen-client-http-urls") && report.CanLose != nil
	})
	require.NotZero(t, report.code)
	require.NotZero(t, statusVia(t, members[0]).run("--wait=1s").code)
	status := statusVia(t, members[0], endpoints...)
	status.healthy()
	drift.Store(int64(time.Hour))
	require.Contains(t, status.awaitFindings(2, "clock-drift m2").Evidence, "ahead of")
}

func TestStatusSeesConditionsThroughGRPCOnlyPort(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	for _, scheme := range []string{"http", "https"} {
		t.Run(scheme, func(t *testing.T) {
			t.Parallel()
			s, authority := Start(t, Etched), NewAuthority(t)
			cert, url := authority.Sign(t, "member"), scheme+"://"+s.Client
			flags := []string{"--listen-client-http-urls=" + scheme + "://" + FreePort(t)}
			if scheme == "https" {
				s.Secured = &ClientTLS{Authority: authority, Own: cert}
				flags = append(flags, "--listen-client-urls="+url, "--advertise-client-urls="+url, "--client-cert-auth",
					"--cert-file="+cert.CertFile, "--key-file="+cert.KeyFile, "--trusted-ca-file="+authority.File)
			}
			s.Stop(t)
			s.Launch(t, flags...)
			status := statusVia(t, s, s.Secured.Flags()...)
			status.requireSettled()

			// Other HTTP clients are refused, as in etcd.
			pair, err := tls.LoadX509KeyPair(cert.CertFile, cert.KeyFile)
			require.NoError(t, err)
			transport := &http.Transport{Protocols: new(http.Protocols),
				TLSClientConfig: &tls.Config{InsecureSkipVerify: true, Certificates: []tls.Certificate{pair}}}
			transport.Protocols.SetHTTP2(true)
			transport.Protocols.SetUnencryptedHTTP2(true)
			response, err := (&http.Client{Transport: transport}).Get(url + "/metrics")
			require.NoError(t, err)
			require.NoError(t, response.Body.Close())
			require.Equal(t, http.StatusUnsupportedMediaType, response.StatusCode)

			require.NoError(t, os.Remove(filepath.Join(s.DataDir, "member/snap/db")))
			status.requireBlocking("file-gone")
		})
	}
}

func TestStatusDetectsHungDiskThroughGRPCOnlyPort(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, threeEtched, StableLeader).Members
	members[1].Kill()
	members[1].Launch(t, "--listen-client-http-urls=http://"+FreePort(t))
	status := statusVia(t, members[0])
	status.healthy()
	lead(t, members, members[0])
	defer hang(t, members[1], "log")()
	put(t, client(t, members[0]), "k", "v")
	status.awaitFindings(2, "disk-hangs m1")
}

func TestLogAndStatusReportLoopbackOnlyPeerPort(t *testing.T) {
	const warning = "listens for peers only on loopback"
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, threeEtched).Members
	hidden := members[2]
	require.NotContains(t, hidden.Log(), warning)
	// This address is not one of loopback, but a connection to it stays on this machine.
	elsewhere := strings.Replace(FreePort(t), "127.0.0.1", "http://0.0.0.0", 1)
	RunTool(t, "etcdctl", "member", "update", fmt.Sprintf("%x", id(t, hidden)), "--peer-urls="+elsewhere,
		"--command-timeout=1m", "--endpoints="+hidden.Client)
	hidden.Stop(t)
	hidden.Launch(t)
	awaitLine(t, hidden, warning)
	statusVia(t, members[0]).await("the setting", func(report statusReport) bool {
		for _, f := range report.Findings {
			if f.Member == "m2" && strings.Contains(f.Advice, warning) {
				return true
			}
		}
		return false
	})
}
