package api

import (
	"net"
	"net/http"
	"testing"

	"github.com/stretchr/testify/require"

	. "etched.local/compat-tests/support/harness"
)

func TestEveryAddressMeansBothFamilies(t *testing.T) {
	OnBoth(t, func(c *Case) {
		for _, host := range []string{"0.0.0.0", "[::]", "127.0.0.1", "[::1]"} {
			ports := map[string]string{"client": FreePort(c), "peer": FreePort(c), "metrics": FreePort(c)}
			at := func(host, name string) string {
				_, port, err := net.SplitHostPort(ports[name])
				require.NoError(c, err)
				return "http://" + host + ":" + port
			}
			Start(c, c.Server.Kind, "--listen-client-urls=http://<client>,"+at(host, "client"),
				"--listen-peer-urls="+at(host, "peer"), "--listen-metrics-urls="+at(host, "metrics"))
			for name, path := range map[string]string{"client": "/version", "peer": "/version", "metrics": "/health"} {
				for _, from := range []string{"127.0.0.1", "[::1]"} {
					status := "not reached"
					if answer, err := http.Get(at(from, name) + path); err == nil {
						answer.Body.Close()
						status = answer.Status
					}
					c.NoteUnder(name+" on "+host+" from "+from, status)
					everywhere := host == "0.0.0.0" || host == "[::]"
					if (everywhere || host == from) != (status == "200 OK") {
						c.Errorf("%s on %s from %s: %s", name, host, from, status)
					}
				}
			}
		}
	})
}
