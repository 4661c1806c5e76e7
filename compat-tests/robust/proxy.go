package main

import (
	"bytes"
	"io"
	"maps"
	"math/rand"
	"net"
	"regexp"
	"strconv"
	"sync"
	"time"
)

// rule is what happens to bytes on the way from one member to another.
type rule struct {
	// hang holds bytes back; they arrive when it ends, however old they are then.
	hang bool
	// hole takes bytes and forgets them; the connection is closed when it ends.
	hole bool
	// cut closes connections and refuses new ones.
	cut bool
	// delay of each piece.
	delay time.Duration
	// loss is how likely a piece is to end the connection.
	loss float64
}

// network knows each connection between members. Each member is reached by way of a proxy of its own, whose address it
// announces; who is at the other end is read from the header that members give themselves in each request. What they
// only ask each other comes without it: it fares as what all others send, if that is the same for all.
type network struct {
	mu sync.Mutex
	// rules by sender and receiver; 0 is one that does not say who it is.
	rules   map[[2]uint64]rule
	pipes   map[*pipe]bool
	changed chan struct{}
	// latency is the time that all bytes take in each direction, whatever the rules are. It never changes.
	latency time.Duration
}

func newNetwork() *network {
	return &network{rules: map[[2]uint64]rule{}, pipes: map[*pipe]bool{}, changed: make(chan struct{})}
}

// set puts these rules, by sender and receiver, in place of all others.
func (n *network) set(rules map[[2]uint64]rule) {
	n.mu.Lock()
	defer n.mu.Unlock()
	rules = withUnnamed(rules)
	n.rules = rules
	close(n.changed)
	n.changed = make(chan struct{})
	for p := range n.pipes {
		to := p.to()
		there, back := rules[[2]uint64{p.from, to}], rules[[2]uint64{to, p.from}]
		if there.cut || back.cut || p.lost && !there.hole && !back.hole {
			p.close()
		}
	}
}

// withUnnamed adds what holds of all ways to a member, or from one, for those at the other end who are not known.
func withUnnamed(named map[[2]uint64]rule) map[[2]uint64]rule {
	ids, to, from := map[uint64]bool{}, map[uint64]int{}, map[uint64]int{}
	for way := range named {
		ids[way[0]], ids[way[1]] = true, true
		from[way[0]]++
		to[way[1]]++
	}
	all := maps.Clone(named)
	for way, how := range named {
		if from[way[0]] == len(ids)-1 {
			all[[2]uint64{way[0], 0}] = how
		}
		if to[way[1]] == len(ids)-1 {
			all[[2]uint64{0, way[1]}] = how
		}
	}
	return all
}

func (n *network) rule(from, to uint64) (rule, <-chan struct{}) {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.rules[[2]uint64{from, to}], n.changed
}

// pipe is one connection that a member made to another.
type pipe struct {
	from uint64
	// to is asked each time: members connect before it is known which id theirs is.
	to           func() uint64
	caller, back net.Conn
	lost         bool
	done         chan struct{}
	once         sync.Once
}

func (p *pipe) close() {
	p.once.Do(func() {
		close(p.done)
		p.caller.Close()
		if p.back != nil {
			p.back.Close()
		}
	})
}

// Members begin within this, or they are not members.
const headDeadline = 10 * time.Second

const headMax, pieceMax = 16 << 10, 32 << 10

var fromHeader = regexp.MustCompile(`(?i)\r\nX-Server-From: *([0-9a-f]+)\r\n`)

// serve is the proxy of the member with this id, until the listener is closed.
func (n *network) serve(listener net.Listener, to func() uint64, target string) {
	for {
		caller, err := listener.Accept()
		if err != nil {
			return
		}
		go n.connect(caller, to, target)
	}
}

func (n *network) connect(caller net.Conn, to func() uint64, target string) {
	head, err := readHead(caller)
	if err != nil {
		caller.Close()
		return
	}
	p := &pipe{to: to, caller: caller, done: make(chan struct{})}
	if found := fromHeader.FindSubmatch(head); found != nil {
		p.from, _ = strconv.ParseUint(string(found[1]), 16, 64)
	}
	if there, _ := n.rule(p.from, to()); there.cut {
		caller.Close()
		return
	}
	if p.back, err = net.Dial("tcp", target); err != nil {
		caller.Close()
		return
	}
	n.mu.Lock()
	n.pipes[p] = true
	n.mu.Unlock()
	var both sync.WaitGroup
	both.Go(func() { n.pump(p, io.MultiReader(bytes.NewReader(head), p.caller), p.back, true) })
	both.Go(func() { n.pump(p, p.back, p.caller, false) })
	both.Wait()
	n.mu.Lock()
	delete(n.pipes, p)
	n.mu.Unlock()
}

func readHead(from net.Conn) ([]byte, error) {
	_ = from.SetReadDeadline(time.Now().Add(headDeadline))
	defer from.SetReadDeadline(time.Time{})
	var head []byte
	piece := make([]byte, headMax)
	for !bytes.Contains(head, []byte("\r\n\r\n")) {
		read, err := from.Read(piece)
		head = append(head, piece[:read]...)
		if err != nil || len(head) > headMax {
			return nil, io.ErrUnexpectedEOF
		}
	}
	return head, nil
}

// pump carries the bytes of one direction, as the rule for it says at that time.
func (n *network) pump(p *pipe, src io.Reader, dst io.Writer, there bool) {
	defer p.close()
	src = delayed(src, n.latency, p.done)
	piece := make([]byte, pieceMax)
	for {
		read, err := src.Read(piece)
		if read > 0 && !n.pass(p, piece[:read], dst, there) || err != nil {
			return
		}
	}
}

// pass is false when the connection is to end.
func (n *network) pass(p *pipe, piece []byte, dst io.Writer, there bool) bool {
	for {
		from, to := p.from, p.to()
		if !there {
			from, to = to, from
		}
		now, changed := n.rule(from, to)
		switch {
		case now.cut, now.loss > 0 && rand.Float64() < now.loss:
			return false
		case now.hole:
			n.mu.Lock()
			p.lost = true
			n.mu.Unlock()
			return true
		case now.hang:
			select {
			case <-changed:
				continue
			case <-p.done:
				return false
			}
		case now.delay > 0:
			select {
			case <-time.After(now.delay):
			case <-p.done:
				return false
			}
		}
		_, err := dst.Write(piece)
		return err == nil
	}
}
