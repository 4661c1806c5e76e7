package clusters

import (
	"encoding/hex"
	"fmt"
	"net"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	. "etched.local/compat-tests/support/harness"
)

// sources are the addresses that have open connections to this one, as the kernel lists them.
func sources(t *testing.T, to string) []string {
	t.Helper()
	table, err := os.ReadFile("/proc/net/tcp")
	if err != nil {
		t.Fatal(err)
	}
	const established = "01"
	var found []string
	for _, line := range strings.Split(string(table), "\n")[1:] {
		if words := strings.Fields(line); len(words) > 3 && words[3] == established && address(t, words[2]) == to {
			source, _, _ := net.SplitHostPort(address(t, words[1]))
			found = append(found, source)
		}
	}
	return found
}

// address reads one of that table: four bytes in the order of a little-endian machine, and the port.
func address(t *testing.T, text string) string {
	t.Helper()
	host, port, _ := strings.Cut(text, ":")
	ip, err := hex.DecodeString(host)
	if err != nil {
		t.Fatal(err)
	}
	slices.Reverse(ip)
	number, err := strconv.ParseUint(port, 16, 16)
	if err != nil {
		t.Fatal(err)
	}
	return fmt.Sprint(net.IP(ip), ":", number)
}

func TestAMemberConnectsToOthersFromItsAdvertisedAddressWhenToldBySetMemberLocalAddr(t *testing.T) {
	t.Parallel()
	WithNames(t, func(*Names) {
		hosts := []string{"192.0.2.1", "192.0.2.2"}
		for number, host := range hosts {
			AddAddress(t, number+1, host)
		}
		for _, kind := range []Kind{Etcd, Etched} {
			t.Run(string(kind), func(t *testing.T) {
				// The system takes the address that is connected to.
				for _, gate := range []struct{ on, source string }{{"false", hosts[0]}, {"true", hosts[1]}} {
					c := PrepareCluster(t, []Kind{kind, kind}, "--feature-gates=SetMemberLocalAddr="+gate.on)
					c.MovePeers(hosts...)
					c.Begin(t)
					var from []string
					Within(t, 20*time.Second, "connections from "+gate.source, func() bool {
						from = sources(t, c.Members[0].Peer)
						return len(from) > 1
					})
					if slices.ContainsFunc(from, func(source string) bool { return source != gate.source }) {
						t.Errorf("SetMemberLocalAddr=%s: connections from %q, want %s", gate.on, from, gate.source)
					}
					for _, s := range c.Members {
						s.Kill()
					}
				}
			})
		}
	})
}
