package proxies

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	. "etched.local/compat-tests/support/harness"
)

func sorted(lines []string) string {
	slices.Sort(lines)
	return strings.Join(lines, "\n")
}

func TestProfilesOfAProxyAreServedWhenAskedFor(t *testing.T) {
	etcd, etched := EachAlone(t, func(t *testing.T, kind Kind) string {
		server, metrics := Start(t, kind), FreePort(t)
		places := map[string]string{
			"with the flag":    before(t, server, "--enable-pprof", "--metrics-addr=http://"+metrics).Address,
			"without the flag": before(t, server).Address,
			"metrics":          metrics,
		}
		var seen []string
		for place, address := range places {
			for _, path := range []string{"", "cmdline", "goroutine?debug=1", "heap?debug=1", "profile?seconds=1", "nope"} {
				code, body := get(t, address, "/debug/pprof/"+path)
				seen = append(seen, fmt.Sprintf("%s: %q: %d, empty: %v", place, path, code, body == ""))
			}
		}
		return sorted(seen)
	})
	if etcd != etched || !strings.Contains(etcd, "200") {
		t.Errorf("ETCD:\n%s\nETCHED:\n%s", etcd, etched)
	}
}

func TestProxyServesNoWebPageAndShowsNoCredentials(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	metrics := FreePort(t)
	proxy := before(t, Start(t, Etched), "--enable-pprof", "--metrics-addr=http://"+metrics, "--advertise-client-url=http://user:marker@127.0.0.1:1")
	_, commandLine := get(t, proxy.Address, "/debug/pprof/cmdline")
	require.Contains(t, commandLine, "--advertise-client-url=http://***@127.0.0.1:1")
	for _, address := range []string{proxy.Address, metrics} {
		request, err := http.NewRequestWithContext(t.Context(), "GET", "http://"+address+"/metrics", nil)
		require.NoError(t, err)
		request.Host = "site.example"
		for agent, status := range map[string]int{"Mozilla/5.0": http.StatusForbidden, "Prometheus/3.5": http.StatusOK} {
			request.Header.Set("User-Agent", agent)
			response, err := http.DefaultClient.Do(request)
			require.NoError(t, err)
			response.Body.Close()
			require.Equal(t, status, response.StatusCode, agent)
		}
	}
}
