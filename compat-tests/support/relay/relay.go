// Package relay passes TCP connections on to servers, and fails as a network does: it delays, holds back, loses or
// cuts what one member sends to another.
package relay

import (
	"bytes"
	"errors"
	"io"
	"maps"
	"math/rand"
	"net"
	"regexp"
	"strconv"
	"sync"
	"time"
)

// Rule is what happens to bytes on the way from one member to another.
type Rule struct {
	// Hang holds bytes back; they arrive when it ends, however old they are then.
	Hang bool
	// Hole takes bytes and forgets them; the connection is closed when it ends.
	Hole bool
	// Cut closes connections and refuses new ones.
	Cut bool
	// MTU makes a piece of more bytes hang, with all that follows it on its connection. 0 is no limit.
	MTU int
	// Delay of each piece.
	Delay time.Duration
	// Loss is how likely a piece is to end the connection.
	Loss float64
}

// Rules by sender and receiver. The id 0 is a caller that does not say who it is.
type Rules map[[2]uint64]Rule

// Network knows each connection between members. Each member is reached by way of a proxy of its own, whose address it
// announces; who is at the other end is read from the header that members give themselves in each request.
type Network struct {
	mu      sync.Mutex
	rules   Rules
	pipes   map[*pipe]bool
	changed chan struct{}
	// latency is the time that all bytes take in each direction, whatever the rules are. It never changes.
	latency time.Duration
}

// NewNetwork has no rules yet.
func NewNetwork(roundTrip time.Duration) *Network {
	return &Network{rules: Rules{}, pipes: map[*pipe]bool{}, changed: make(chan struct{}), latency: roundTrip / 2}
}

// Set puts these rules in place of all others.
func (n *Network) Set(rules Rules) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.rules = rules
	close(n.changed)
	n.changed = make(chan struct{})
	for p := range n.pipes {
		to := p.relay.id()
		forward, reverse := rules[[2]uint64{p.from, to}], rules[[2]uint64{to, p.from}]
		if forward.Cut || reverse.Cut || p.lost && !forward.Hole && !reverse.Hole {
			p.close()
		}
	}
}

// WithUnnamed adds what holds of all ways to a member, or from one, for those at the other end who are not known.
// Members do not name themselves in the questions that they ask each other.
func WithUnnamed(named Rules) Rules {
	ids, to, from := map[uint64]bool{}, map[uint64]int{}, map[uint64]int{}
	for link := range named {
		ids[link[0]], ids[link[1]] = true, true
		from[link[0]]++
		to[link[1]]++
	}
	rules := maps.Clone(named)
	for link, rule := range named {
		if from[link[0]] == len(ids)-1 {
			rules[[2]uint64{link[0], 0}] = rule
		}
		if to[link[1]] == len(ids)-1 {
			rules[[2]uint64{0, link[1]}] = rule
		}
	}
	return rules
}

func (n *Network) rule(from, to uint64) (Rule, <-chan struct{}) {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.rules[[2]uint64{from, to}], n.changed
}

// pipe is one connection that a member made to another.
type pipe struct {
	from             uint64
	relay            *Relay
	caller, upstream net.Conn
	lost             bool
	done             chan struct{}
	once             sync.Once
}

func (p *pipe) close() {
	p.once.Do(func() {
		close(p.done)
		p.caller.Close()
		if p.upstream != nil {
			p.upstream.Close()
		}
	})
}

// Members begin within this, or they are not members.
const headDeadline = 10 * time.Second

const maxHeadBytes, maxChunkBytes = 16 << 10, 32 << 10

var fromHeader = regexp.MustCompile(`(?i)\r\nX-Server-From: *([0-9a-f]+)\r\n`)

// Relay is the proxy of one server.
type Relay struct {
	// Address is where it listens.
	Address string
	// CallerLeft has a value when a caller has closed its connection.
	CallerLeft chan struct{}

	network  *Network
	listener net.Listener
	target   string
	// id is asked each time: members connect before it is known which id theirs is.
	id func() uint64
	// closed is guarded by the mutex of the network.
	closed bool
}

// Listen starts a proxy at `address` for the server at `target`.
func (n *Network) Listen(address, target string, id func() uint64) (*Relay, error) {
	listener, err := net.Listen("tcp", address)
	if err != nil {
		return nil, err
	}
	r := &Relay{Address: listener.Addr().String(), CallerLeft: make(chan struct{}, 1),
		network: n, listener: listener, target: target, id: id}
	go func() {
		for {
			caller, err := listener.Accept()
			if err != nil {
				return
			}
			go n.connect(caller, r)
		}
	}()
	return r, nil
}

// Reset closes all connections.
func (r *Relay) Reset() {
	r.network.mu.Lock()
	defer r.network.mu.Unlock()
	for p := range r.network.pipes {
		if p.relay == r {
			p.close()
		}
	}
}

// Close closes all connections. New ones are refused.
func (r *Relay) Close() {
	r.listener.Close()
	r.network.mu.Lock()
	r.closed = true
	r.network.mu.Unlock()
	r.Reset()
}

func (n *Network) connect(caller net.Conn, r *Relay) {
	head, err := readHead(caller)
	if err != nil {
		caller.Close()
		return
	}
	p := &pipe{relay: r, caller: caller, done: make(chan struct{})}
	if match := fromHeader.FindSubmatch(head); match != nil {
		p.from, _ = strconv.ParseUint(string(match[1]), 16, 64)
	}
	if rule, _ := n.rule(p.from, r.id()); rule.Cut {
		caller.Close()
		return
	}
	if p.upstream, err = net.Dial("tcp", r.target); err != nil {
		caller.Close()
		return
	}
	n.mu.Lock()
	n.pipes[p] = true
	if r.closed {
		// It was accepted before Close, which could not find it yet.
		p.close()
	}
	n.mu.Unlock()
	var wg sync.WaitGroup
	wg.Go(func() { n.pump(p, io.MultiReader(bytes.NewReader(head), p.caller), p.upstream, true) })
	wg.Go(func() { n.pump(p, p.upstream, p.caller, false) })
	wg.Wait()
	n.mu.Lock()
	delete(n.pipes, p)
	n.mu.Unlock()
}

// A TLS connection begins with this byte. Its caller stays unknown.
const tlsHandshake = 0x16

func readHead(from net.Conn) ([]byte, error) {
	_ = from.SetReadDeadline(time.Now().Add(headDeadline))
	defer from.SetReadDeadline(time.Time{})
	var head []byte
	buffer := make([]byte, maxHeadBytes)
	for !bytes.Contains(head, []byte("\r\n\r\n")) && !bytes.HasPrefix(head, []byte{tlsHandshake}) {
		read, err := from.Read(buffer)
		head = append(head, buffer[:read]...)
		if err != nil || len(head) > maxHeadBytes {
			return nil, io.ErrUnexpectedEOF
		}
	}
	return head, nil
}

// pump carries the bytes of one direction, as the rule for it says at that time.
func (n *Network) pump(p *pipe, src io.Reader, dst io.Writer, isForward bool) {
	defer p.close()
	src = delayed(src, n.latency, p.done)
	buffer := make([]byte, maxChunkBytes)
	for {
		read, err := src.Read(buffer)
		if isForward && err != nil && !errors.Is(err, net.ErrClosed) {
			select {
			case p.relay.CallerLeft <- struct{}{}:
			default:
			}
		}
		if read > 0 && !n.pass(p, buffer[:read], dst, isForward) || err != nil {
			return
		}
	}
}

// pass is false when the connection is to end.
func (n *Network) pass(p *pipe, data []byte, dst io.Writer, isForward bool) bool {
	for {
		from, to := p.from, p.relay.id()
		if !isForward {
			from, to = to, from
		}
		rule, changed := n.rule(from, to)
		switch {
		case rule.Cut, rule.Loss > 0 && rand.Float64() < rule.Loss:
			return false
		case rule.Hole:
			n.mu.Lock()
			p.lost = true
			n.mu.Unlock()
			return true
		case rule.Hang, rule.MTU > 0 && len(data) > rule.MTU:
			select {
			case <-changed:
				continue
			case <-p.done:
				return false
			}
		case rule.Delay > 0:
			select {
			case <-time.After(rule.Delay):
			case <-p.done:
				return false
			}
		}
		_, err := dst.Write(data)
		return err == nil
	}
}
