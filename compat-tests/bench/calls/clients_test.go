//go:build load

package calls

import (
	"bufio"
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os/exec"
	"strings"

	"github.com/stretchr/testify/require"

	"etched.local/compat-tests/support/harness"
)

type object = map[string]any

var clientGroups = []group{
	// Patroni renews a lease, writes with a guard, and lists and watches a prefix. APISIX lists and watches its routes.
	{"HTTP", alone, []call{
		{"range of 5 keys", 100, linear, listJSON(5)},
		{"range of 500 keys", 10, linear, listJSON(500)},
		{"put of 1 kB", 100, linear, putJSON(1000)},
		{"put of 100 kB", 20, linear, putJSON(100_000)},
		{"txn, 10 guarded puts", 50, linear, func(s *site) step {
			var compares, puts []object
			for n := range 10 * s.size {
				compares = append(compares, object{"key": key(s.own(0), n), "target": "CREATE", "create_revision": 0})
				puts = append(puts, object{"request_put": object{"key": key(pods, n), "value": value(n, 256)}})
			}
			return fetch("/v3/kv/txn", object{"compare": compares, "success": puts})(s)
		}},
		{"lease/keepalive", 100, constant, func(s *site) step { return fetch("/v3/lease/keepalive", object{"ID": s.grant()})(s) }},
		{"member/list", 100, constant, fetch("/v3/cluster/member/list", object{})},
		{"event for 10 watches", 50, linear, watchJSON},
		{"/version", 200, constant, fetch("/version", nil)},
		{"/health", 200, constant, fetch("/health", nil)},
		{"/readyz", 200, constant, fetch("/readyz", nil)},
		{"/metrics", 20, constant, fetch("/metrics", nil)},
	}},
	// Its command mvcc uses no server.
	{"benchmark", alone, []call{
		benchmark("put --total=1000 --key-space-size=1000 --val-size=%d", 256),
		benchmark("range "+pods+" --prefix --total=500 --limit=%d", 10),
		benchmark("txn-put --total=300 --key-space-size=1000 --txn-ops=%d", 4),
		benchmark("txn-mixed "+pods+" --total=500 --key-space-size=1000 --limit=%d", 10),
		benchmark("stm --total=200 --keys=10000 --keys-per-txn=%d", 1),
		benchmark("stm --stm-locker=lock-client --total=%d", 20),
		benchmark("lease-keepalive --total=%d", 300),
		benchmark("watch --put-total=50 --watch-per-stream=%d", 5),
		benchmark("watch-get --watchers=%d", 100),
		benchmark("watch-latency --put-total=50 --watchers-per-stream=%d", 2),
	}},
}

// open sends a POST, or a GET if there is no body.
func (s *site) open(path string, body object) io.ReadCloser {
	method, text := http.MethodGet, &bytes.Buffer{}
	if body != nil {
		method = http.MethodPost
		s.check(json.NewEncoder(text).Encode(body))
	}
	request, err := http.NewRequestWithContext(s.ctx, method, s.server.URL()+path, text)
	s.check(err)
	answer, err := http.DefaultClient.Do(request)
	s.check(err)
	require.Equal(s, http.StatusOK, answer.StatusCode, s.call)
	return answer.Body
}

func fetch(path string, body object) prepare {
	return each(func(s *site, _ int) {
		answer := s.open(path, body)
		defer answer.Close()
		_, err := io.Copy(io.Discard, answer)
		s.check(err)
	})
}

func listJSON(keys int) prepare {
	return func(s *site) step {
		s.fill(s.own(0), keys*s.size, 500, 0)
		return fetch("/v3/kv/range", object{"key": key(s.own(0), 0), "range_end": end(s.own(0))})(s)
	}
}

func putJSON(size int) prepare {
	return func(s *site) step {
		return fetch("/v3/kv/put", object{"key": key(s.own(0), 0), "value": value(0, size*s.size)})(s)
	}
}

func watchJSON(s *site) step {
	var watches []*bufio.Scanner
	for range 10 * s.size {
		request := object{"create_request": object{"key": key(s.own(0), 0), "range_end": end(s.own(0))}}
		watches = append(watches, bufio.NewScanner(s.open("/v3/watch", request)))
	}
	expect := func(field string) {
		for _, lines := range watches {
			require.True(s, lines.Scan())
			require.Contains(s, lines.Text(), field)
		}
	}
	expect("created")
	return func(int) {
		s.fill(s.own(0), 1, 500, 0)
		expect("events")
	}
}

// benchmark runs etcd's tool of that name. The number grows with the size.
func benchmark(arguments string, number int) call {
	return call{fmt.Sprintf(arguments, number), 1, linear, func(s *site) step {
		s.fill(pods, 100, 256, 0)
		words := append(strings.Fields(fmt.Sprintf(arguments, number*s.size)), "--clients=10", "--endpoints="+s.server.Client)
		return func(int) {
			report, err := exec.CommandContext(s.ctx, harness.Binary("benchmark"), words...).CombinedOutput()
			require.NoError(s, err, "%s: %s", s.call, report)
			require.NotContains(s, string(report), "Error distribution", s.call)
		}
	}}
}
