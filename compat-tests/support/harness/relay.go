package harness

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"etched.local/compat-tests/support/relay"
)

// PeerRelay is a proxy in front of one port of a server, with a network of its own.
type PeerRelay struct {
	*relay.Relay
	network *relay.Network
	target  string
}

// serverID is the id of the server in the network of its relay.
const serverID = 1

// StartRelay runs a proxy in front of this address until the test is over.
func StartRelay(t testing.TB, target string) *PeerRelay {
	t.Helper()
	return startRelay(t, target, 0)
}

func startRelay(t testing.TB, target string, roundTrip time.Duration) *PeerRelay {
	t.Helper()
	r := &PeerRelay{network: relay.NewNetwork(roundTrip), target: target}
	r.listen(t, FreePort(t))
	t.Cleanup(r.Stop)
	return r
}

// Relay puts a proxy in front of each member of a prepared cluster.
func (c *Cluster) Relay(t testing.TB) map[*Server]*PeerRelay {
	t.Helper()
	return c.RelayWithRoundTrip(t, 0)
}

// RelayWithRoundTrip is Relay for members that are far from each other.
func (c *Cluster) RelayWithRoundTrip(t testing.TB, roundTrip time.Duration) map[*Server]*PeerRelay {
	t.Helper()
	relays := map[*Server]*PeerRelay{}
	for _, s := range c.Members {
		relays[s] = startRelay(t, s.Peer, roundTrip)
		s.Peer = relays[s].Address
		s.flags = append(s.flags, "--initial-advertise-peer-urls", s.PeerURL())
	}
	return relays
}

func (r *PeerRelay) listen(t testing.TB, address string) {
	t.Helper()
	started, err := r.network.Listen(address, r.target, func() uint64 { return serverID })
	require.NoError(t, err)
	r.Relay = started
}

// Start accepts connections again after Stop.
func (r *PeerRelay) Start(t testing.TB) {
	t.Helper()
	r.listen(t, r.Address)
}

// Stop closes all connections. New ones are refused.
func (r *PeerRelay) Stop() { r.Close() }

// Refuse passes nothing on for the member with this id any more.
func (r *PeerRelay) Refuse(id uint64) {
	r.network.Set(relay.Rules{{id, serverID}: {Cut: true}})
	r.Reset()
}

// Mute passes nothing on for clients any more. Their connections stay open.
func (r *PeerRelay) Mute() {
	r.network.Set(relay.Rules{{0, serverID}: {Hole: true}, {serverID, 0}: {Hole: true}})
}

// DropResponses discards the bytes that the server sends to the member with this id, which includes its raft messages.
func (r *PeerRelay) DropResponses(id uint64) {
	r.network.Set(relay.Rules{{serverID, id}: {Hole: true}})
}

// Narrow passes no piece above `bytes` between the server and the members with these ids.
func (r *PeerRelay) Narrow(bytes int, ids ...uint64) {
	rules := relay.Rules{}
	for _, id := range ids {
		rules[[2]uint64{id, serverID}], rules[[2]uint64{serverID, id}] = relay.Rule{MTU: bytes}, relay.Rule{MTU: bytes}
	}
	r.network.Set(rules)
}

// Heal passes everything on again.
func (r *PeerRelay) Heal() { r.network.Set(relay.Rules{}) }

// Hold delays the bytes between the server and the members with these ids until Heal.
func (r *PeerRelay) Hold(ids ...uint64) {
	rules := relay.Rules{}
	for _, id := range ids {
		rules[[2]uint64{id, serverID}], rules[[2]uint64{serverID, id}] = relay.Rule{Hang: true}, relay.Rule{Hang: true}
	}
	r.network.Set(rules)
}
