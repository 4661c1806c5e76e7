package harness

import "net/netip"

// Assign gives a name this IPv4 address.
func (n *Names) Assign(name string, address netip.Addr) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.hosts[name+"."] = address.As4()
}
