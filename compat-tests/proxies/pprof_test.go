package proxies

import (
	"fmt"
	"slices"
	"strings"
	"testing"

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
