package faults

// Each member has a network namespace, with one interface for clients and one for peers. The kernel drops and delays its
// packets. The package relay cannot do that: it loses no single packet, and does not know who calls over TLS.

import (
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"etched.local/compat-tests/support/harness"
	"etched.local/compat-tests/support/process"
)

// networks has the first half of the addresses at each bridge. RFC 2544 reserves them for tests.
var networks = map[string]string{"clients": "198.18", "peers": "198.19"}

// runInOwnNetwork runs this program again, and returns its exit code.
func runInOwnNetwork() int {
	cmd := harness.InOwnNetwork(os.Args...)
	cmd.Stdout, cmd.Stderr = os.Stdout, os.Stderr
	cmd.Env = append(cmd.Env, "NO_PROXY=*", "no_proxy=*", "PATH="+os.Getenv("PATH")+":/usr/sbin:/sbin")
	if err := cmd.Run(); err != nil {
		fmt.Println(err)
		return 1
	}
	return 0
}

func run(t *testing.T, input string, command ...string) {
	t.Helper()
	cmd := exec.Command(command[0], command[1:]...)
	cmd.Stdin = strings.NewReader(input)
	harness.MustRun(t, cmd)
}

func createBridges(t *testing.T) {
	require.True(t, harness.HasOwnNetwork(), "the bridges would be those of the whole machine")
	t.Cleanup(func() { run(t, "link delete dev clients\nlink delete dev peers\n", "ip", "-batch", "-") })
	// A bridge without a hardware address borrows that of a port, and changes it when ports come and go.
	run(t, `link set dev lo up
		link add name clients address 02:00:00:00:00:01 up type bridge
		link add name peers address 02:00:00:00:00:02 up type bridge
		address add `+networks["clients"]+".255.1/16 dev clients\n", "ip", "-batch", "-")
}

// host is a network namespace.
type host struct {
	t      *testing.T
	number int32
	holder *process.Process
}

var hosts atomic.Int32

func newHost(t *testing.T) *host {
	holder := harness.Background(t, exec.Command("unshare", "--net", "sh", "-c", "echo created; exec sleep infinity"))
	require.NoError(t, holder.Await("created", stepDeadline))
	h := &host{t: t, number: hosts.Add(1), holder: holder}
	outside, inside := "", "link set dev lo up\n"
	for name := range networks {
		outside += fmt.Sprintf("link add name %s%d master %[1]s up type veth peer name %[1]s netns %[3]d\n", name, h.number, holder.Pid())
		inside += fmt.Sprintf("address add %s/16 dev %s\nlink set dev %[2]s up\n", h.address(name), name)
	}
	run(t, outside, "ip", "-batch", "-")
	run(t, inside, h.inside("ip", "-batch", "-")...)
	return h
}

func (h *host) address(network string) string {
	return fmt.Sprintf("%s.%d.%d", networks[network], h.number/250, 1+h.number%250)
}

// inside makes a command run on the host.
func (h *host) inside(command ...string) []string {
	return slices.Concat([]string{"nsenter", "--net", "--target", fmt.Sprint(h.holder.Pid())}, command)
}

// filter replaces all rules of nftables by one for packets that arrive.
func (h *host) filter(rule string) { h.filterBothWays(rule, pass) }

// filterBothWays replaces the rules for packets that arrive and for those that leave, in one step.
func (h *host) filterBothWays(in, out string) {
	const chain = "chain %s {\ntype filter hook %[1]s priority 0\n%s\n}\n"
	chains := fmt.Sprintf(chain, "input", in) + fmt.Sprintf(chain, "output", out)
	run(h.t, "flush ruleset\ntable ip faults {\n"+chains+"}\n", h.inside("nft", "-f", "-")...)
}

// throttle limits what arrives from peers to 500 KB a second.
func (h *host) throttle() {
	run(h.t, "", "tc", "qdisc", "add", "dev", fmt.Sprint("peers", h.number), "root", "tbf", "rate", "4mbit", "burst", "32k", "latency", "100ms")
}

func (h *host) unthrottle() {
	run(h.t, "", "tc", "qdisc", "del", "dev", fmt.Sprint("peers", h.number), "root")
}
