package api

import (
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	. "etched.local/compat-tests/support/harness"
)

const (
	browserAgent = "User-Agent: Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 Chrome/140.0.0.0 Safari/537.36"
	siteOrigin   = "Origin: https://site.example"
	// The name of a site whose owner has pointed it at the server.
	reboundHost   = "Host: site.example:2379"
	reboundOrigin = "Origin: http://site.example:2379"
)

var asWebSocket = []string{"Connection: Upgrade", "Upgrade: websocket", "Sec-WebSocket-Version: 13", "Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA=="}

// statusFor sends a request with these header lines. The body of a POST selects all keys.
func statusFor(t *testing.T, client *http.Client, method, url string, lines ...string) int {
	t.Helper()
	body := ""
	if method == "POST" {
		body = `{"key":"AA==","range_end":"AA=="}`
	}
	r, err := http.NewRequestWithContext(t.Context(), method, url, strings.NewReader(body))
	require.NoError(t, err)
	r.Close = true
	for _, line := range lines {
		name, value, _ := strings.Cut(line, ": ")
		r.Header.Set(name, value)
	}
	r.Host = r.Header.Get("Host")
	response, err := client.Do(r)
	require.NoError(t, err)
	defer response.Body.Close()
	if response.StatusCode == http.StatusForbidden {
		assert.Empty(t, response.Header.Get("Access-Control-Allow-Origin"))
	}
	return response.StatusCode
}

func TestWebPagesGetNothingWithoutAuthentication(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	metrics, httpOnly := "http://"+FreePort(t), "http://"+FreePort(t)
	s := Start(t, Etched, "--enable-pprof", "--listen-metrics-urls="+metrics)
	Start(t, Etched, "--listen-client-http-urls="+httpOnly)
	require.NoError(t, putAs(t, s, "", ""))
	refused := func(method, url string, lines ...string) {
		t.Helper()
		assert.Equal(t, http.StatusForbidden, statusFor(t, http.DefaultClient, method, url, lines...), "%s %s %v", method, url, lines)
	}
	for _, page := range [][]string{{siteOrigin}, {"Origin: null"}, {"Origin: http://127.0.0.1:1"}, {reboundHost, reboundOrigin, browserAgent}} {
		for _, url := range []string{s.URL() + "/v3", s.URL() + "/v3beta", httpOnly + "/v3"} {
			refused("POST", url+"/kv/deleterange", page...)
			refused("OPTIONS", url+"/kv/deleterange", page...)
			refused("GET", url+"/watch", append(page, asWebSocket...)...)
		}
		refused("POST", "http://"+s.Peer+"/raft", page...)
	}
	for _, url := range []string{
		s.URL() + "/metrics", s.URL() + "/version", s.URL() + "/debug/vars", s.URL() + "/debug/pprof/cmdline",
		metrics + "/metrics", metrics + "/health", "http://" + s.Peer + "/members", "http://" + s.Peer + "/raft/probing",
	} {
		refused("GET", url, siteOrigin)
		refused("GET", url, reboundHost, browserAgent)
		for _, program := range [][]string{{reboundHost}, {reboundHost, "Sec-Fetch-Mode: cors", "User-Agent: node"}, {browserAgent}} {
			assert.Equal(t, http.StatusOK, statusFor(t, http.DefaultClient, "GET", url, program...), "%s %v", url, program)
		}
	}
	for _, library := range [][]string{{"Origin: " + s.URL()}, {reboundHost, reboundOrigin}} {
		assert.Equal(t, http.StatusSwitchingProtocols, statusFor(t, http.DefaultClient, "GET", s.URL()+"/v3/watch", append(library, asWebSocket...)...))
	}
	kept, err := pb.NewKVClient(s.Dial(t)).Range(t.Context(), AllKeys())
	require.NoError(t, err)
	require.Len(t, kept.Kvs, 1)
}

// A browser presents its certificate to the server for any page.
func TestClientCertificateDoesNotAdmitWebPages(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	authority, address := NewAuthority(t), FreePort(t)
	pair := authority.Sign(t, "server")
	Start(t, Etched, "--listen-client-http-urls=https://"+address, "--client-cert-auth", "--trusted-ca-file="+authority.File,
		"--cert-file="+pair.CertFile, "--key-file="+pair.KeyFile)
	client := &http.Client{Transport: &http.Transport{TLSClientConfig: authority.Trusting(t, pair), ForceAttemptHTTP2: true}}
	url := "https://" + address + "/v3/kv/range"
	require.Equal(t, http.StatusForbidden, statusFor(t, client, "POST", url, siteOrigin))
	require.Equal(t, http.StatusOK, statusFor(t, client, "POST", url))
}

func TestCorsOrAuthenticationAdmitsWebPages(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	file := func(fill func(string) string) []byte {
		return []byte(fill("data-dir: <data>\nlisten-client-urls: http://<client>\nadvertise-client-urls: http://<client>\nlisten-peer-urls: http://<peer>\ncors: '*'\n"))
	}
	withUsers := StartIn(t, Etched, []string{"ETCD_ROOT_PASSWORD=secret"}, cheap...)
	withList := Start(t, Etched, "--cors=https://site.example:443")
	for name, s := range map[string]*Server{
		"flag": Start(t, Etched, "--cors=*"), "variable": StartIn(t, Etched, []string{"ETCD_CORS=*"}),
		"file": StartBy(t, Etched, Way{Config: file}), "list": withList, "users": withUsers,
	} {
		status := func(method, url string, lines ...string) int {
			return statusFor(t, http.DefaultClient, method, url, append(lines, siteOrigin, browserAgent)...)
		}
		assert.Equal(t, http.StatusOK, status("OPTIONS", s.URL()+"/v3/kv/range"), name)
		assert.Equal(t, http.StatusSwitchingProtocols, status("GET", s.URL()+"/v3/watch", asWebSocket...), name)
		assert.Equal(t, s != withUsers, status("POST", s.URL()+"/v3/kv/range") == http.StatusOK, name)
		assert.Equal(t, s != withUsers, status("GET", s.URL()+"/metrics") == http.StatusOK, name)
		assert.Equal(t, http.StatusForbidden, status("GET", "http://"+s.Peer+"/members"), name)
	}
	require.Equal(t, http.StatusForbidden, statusFor(t, http.DefaultClient, "POST", withList.URL()+"/v3/kv/range", "Origin: https://other.example"))
}
