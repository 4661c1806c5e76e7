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
	{"HTTP", singleMember, []call{
		{"range of 5 keys", 100, linear, listJSON(5)},
		{"range of 500 keys", 10, linear, listJSON(500)},
		{"put of 1 kB", 100, linear, putJSON(1000)},
		{"put of 100 kB", 20, linear, putJSON(100_000)},
		{"txn, 10 guarded puts", 50, linear, func(f *fixture) step {
			var compares, puts []object
			for n := range 10 * f.size {
				compares = append(compares, object{"key": key(f.callPrefix(0), n), "target": "CREATE", "create_revision": 0})
				puts = append(puts, object{"request_put": object{"key": key(pods, n), "value": value(n, 256)}})
			}
			return httpCall("/v3/kv/txn", object{"compare": compares, "success": puts})(f)
		}},
		{"lease/keepalive", 100, constant, func(f *fixture) step { return httpCall("/v3/lease/keepalive", object{"ID": f.grant()})(f) }},
		{"member/list", 100, constant, httpCall("/v3/cluster/member/list", object{})},
		{"event for 10 watches", 50, linear, watchJSON},
		{"/version", 200, constant, httpCall("/version", nil)},
		{"/health", 200, constant, httpCall("/health", nil)},
		{"/readyz", 200, constant, httpCall("/readyz", nil)},
		{"/metrics", 20, constant, httpCall("/metrics", nil)},
	}},
	// Its command mvcc uses no server.
	{"benchmark", singleMember, []call{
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
func (f *fixture) open(path string, body object) io.ReadCloser {
	method, text := http.MethodGet, &bytes.Buffer{}
	if body != nil {
		method = http.MethodPost
		f.check(json.NewEncoder(text).Encode(body))
	}
	request, err := http.NewRequestWithContext(f.ctx, method, f.server.URL()+path, text)
	f.check(err)
	response, err := http.DefaultClient.Do(request)
	f.check(err)
	require.Equal(f, http.StatusOK, response.StatusCode, f.call)
	return response.Body
}

func httpCall(path string, body object) prepare {
	return simpleStep(func(f *fixture, _ int) {
		response := f.open(path, body)
		defer response.Close()
		_, err := io.Copy(io.Discard, response)
		f.check(err)
	})
}

func listJSON(keys int) prepare {
	return func(f *fixture) step {
		f.fill(f.callPrefix(0), keys*f.size, 500, 0)
		return httpCall("/v3/kv/range", object{"key": key(f.callPrefix(0), 0), "range_end": prefixEnd(f.callPrefix(0))})(f)
	}
}

func putJSON(size int) prepare {
	return func(f *fixture) step {
		return httpCall("/v3/kv/put", object{"key": key(f.callPrefix(0), 0), "value": value(0, size*f.size)})(f)
	}
}

func watchJSON(f *fixture) step {
	var watches []*bufio.Scanner
	for range 10 * f.size {
		request := object{"create_request": object{"key": key(f.callPrefix(0), 0), "range_end": prefixEnd(f.callPrefix(0))}}
		watches = append(watches, bufio.NewScanner(f.open("/v3/watch", request)))
	}
	expect := func(field string) {
		for _, lines := range watches {
			require.True(f, lines.Scan())
			require.Contains(f, lines.Text(), field)
		}
	}
	expect("created")
	return func(int) {
		f.fill(f.callPrefix(0), 1, 500, 0)
		expect("events")
	}
}

// benchmark runs etcd's tool of that name. The number grows with the size.
func benchmark(args string, number int) call {
	return call{fmt.Sprintf(args, number), 1, linear, func(f *fixture) step {
		f.fill(pods, 100, 256, 0)
		argv := append(strings.Fields(fmt.Sprintf(args, number*f.size)), "--clients=10", "--endpoints="+f.server.Client)
		return func(int) {
			report, err := exec.CommandContext(f.ctx, harness.Binary("benchmark"), argv...).CombinedOutput()
			require.NoError(f, err, "%s: %s", f.call, report)
			require.NotContains(f, string(report), "Error distribution", f.call)
		}
	}}
}
