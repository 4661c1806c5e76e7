package proxies

import (
	"context"
	"fmt"
	"net"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	. "etched.local/compat-tests/support/harness"
)

func connect(t *testing.T, endpoint string) *clientv3.Client {
	return NewClient(t, clientv3.Config{Endpoints: []string{endpoint}, DialTimeout: 5 * time.Second})
}

func soon(t *testing.T) context.Context {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), Deadline)
	t.Cleanup(cancel)
	return ctx
}

// each runs the body with etcd's proxy in front of etcd, and with that of etched in front of etched.
func each(t *testing.T, body func(t *testing.T, kind Kind)) {
	t.Parallel()
	for _, kind := range []Kind{Etcd, Etched} {
		t.Run(string(kind), func(t *testing.T) { body(t, kind) })
	}
}

func TestAGatewayIsRefusedInTheWordsOfEtcd(t *testing.T) {
	refusedAlike(t,
		"gateway",
		"gateway --help",
		"gateway nope",
		"gateway start --help",
		"gateway start --nope",
		"gateway start -x",
		"gateway start --listen-addr",
		"gateway start --retry-delay=x",
		"gateway start --insecure-discovery=maybe",
		"gateway --nope start",
		"gateway --nope=1 start",
		"gateway start --listen-addr=127.0.0.1 --endpoints=127.0.0.1:1",
		"gateway start --listen-addr=:1 --endpoints=127.0.0.1:1",
		"gateway start --listen-addr=nope.test:1 --endpoints=127.0.0.1:1",
		"gateway start --listen-addr=<client> --endpoints=",
		"gateway start --listen-addr=<client> --endpoints=nope",
		"gateway start --listen-addr=<client> --endpoints=nope.test:1",
		"gateway start --listen-addr=<client> --endpoints=<peer>,http://<client>/path",
		"gateway start --listen-addr=<client> --endpoints=127.0.0.1:x --endpoints=::1",
		"gateway start --listen-addr=<client> --discovery-srv=none.test",
	)
}

// refusedAlike runs each line with both programs, in a network of its own, where names are looked up. They must print the
// same, except for the descriptions in the help, and end with the same code.
func refusedAlike(t *testing.T, lines ...string) {
	t.Helper()
	WithNames(t, func(*Names) {
		for _, line := range lines {
			say := func(kind Kind) string {
				run := Refused(t, kind, nil, strings.Fields(line)...)
				return fmt.Sprintf("exit code %d\n%s", run.Code, WithoutDescriptions(said(run)))
			}
			if etcd, etched := say(Etcd), say(Etched); etcd != etched {
				t.Errorf("%s\nETCD:\n%s\nETCHED:\n%s", line, etcd, etched)
			}
		}
	})
}

func TestAGatewayTriesAFailedEndpointAgain(t *testing.T) {
	each(t, func(t *testing.T, kind Kind) {
		server := Start(t, kind)
		gateway := StartProxy(t, kind, "gateway", "--endpoints="+server.URL(), "--retry-delay=300ms")
		client := connect(t, gateway.Address)
		if _, err := client.Put(soon(t), "k", "v"); err != nil {
			t.Fatal(err)
		}
		server.Kill()
		Eventually(t, "the endpoint is left out", func() bool {
			connection, err := net.Dial("tcp", gateway.Address)
			if err == nil {
				connection.Close()
			}
			return strings.Contains(gateway.Log(), "deactivated endpoint")
		})
		server.Restart(t)
		answer, err := connect(t, gateway.Address).Get(soon(t), "k")
		if err != nil || len(answer.Kvs) != 1 {
			t.Fatalf("%v, %v", answer, err)
		}
		Eventually(t, "the log says that the endpoint is used again", func() bool {
			return strings.Contains(gateway.Log(), `"activated"`)
		})
	})
}
