package relay

import (
	"bufio"
	"fmt"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// echo is a member that gives back each line; the address of its proxy.
func echo(t *testing.T, n *Network, id func() uint64) string {
	t.Helper()
	backend, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	t.Cleanup(func() { backend.Close() })
	go func() {
		for {
			conn, err := backend.Accept()
			if err != nil {
				return
			}
			go func() {
				defer conn.Close()
				for lines := bufio.NewScanner(conn); lines.Scan(); {
					fmt.Fprintln(conn, lines.Text())
				}
			}()
		}
	}()
	proxy, err := n.Listen("127.0.0.1:0", backend.Addr().String(), id)
	require.NoError(t, err)
	t.Cleanup(proxy.Close)
	return proxy.Address
}

// dialAsMember returns a connection of the member with this id, past its head.
func dialAsMember(t *testing.T, address string, from uint64) (net.Conn, *bufio.Scanner) {
	t.Helper()
	conn, err := net.Dial("tcp", address)
	require.NoError(t, err)
	t.Cleanup(func() { conn.Close() })
	_ = conn.SetDeadline(time.Now().Add(10 * time.Second))
	fmt.Fprintf(conn, "GET /raft HTTP/1.1\r\nX-Server-From: %x\r\n\r\n", from)
	lines := bufio.NewScanner(conn)
	for range 3 {
		lines.Scan()
	}
	return conn, lines
}

// dialAnonymously returns a connection of a member that does not say who it is, past its head.
func dialAnonymously(t *testing.T, address string) (net.Conn, *bufio.Scanner) {
	t.Helper()
	conn, err := net.Dial("tcp", address)
	require.NoError(t, err)
	t.Cleanup(func() { conn.Close() })
	_ = conn.SetDeadline(time.Now().Add(10 * time.Second))
	fmt.Fprint(conn, "GET /members HTTP/1.1\r\n\r\n")
	lines := bufio.NewScanner(conn)
	for range 2 {
		lines.Scan()
	}
	return conn, lines
}

func TestIsolatedMemberGetsNoAnonymousRequests(t *testing.T) {
	n := NewNetwork(0)
	isolated, other := echo(t, n, func() uint64 { return 0xa }), echo(t, n, func() uint64 { return 0xb })
	conn, lines := dialAnonymously(t, isolated)
	if !echoes(conn, lines, "x") {
		t.Fatal("no echo")
	}
	cut := Rule{Cut: true}
	n.Set(WithUnnamed(Rules{{0xa, 0xb}: cut, {0xa, 0xc}: cut, {0xb, 0xa}: cut, {0xc, 0xa}: cut}))
	if echoes(conn, lines, "y") {
		t.Fatal("it goes on")
	}
	if retried, lines := dialAnonymously(t, isolated); echoes(retried, lines, "x") {
		t.Fatal("it is asked again")
	}
	if otherConn, lines := dialAnonymously(t, other); !echoes(otherConn, lines, "x") {
		t.Fatal("who is not alone is asked nothing")
	}
}

func echoes(conn net.Conn, lines *bufio.Scanner, text string) bool {
	fmt.Fprintln(conn, text)
	return lines.Scan() && lines.Text() == text
}

func TestCuttingLinkClosesConnectionsMadeBeforeIDWasKnown(t *testing.T) {
	n, id := NewNetwork(0), &atomic.Uint64{}
	address := echo(t, n, id.Load)
	conn, lines := dialAsMember(t, address, 0xa)
	if !echoes(conn, lines, "x") {
		t.Fatal("no echo")
	}
	id.Store(0xb)
	n.Set(WithUnnamed(Rules{{0xa, 0xb}: {Cut: true}}))
	if echoes(conn, lines, "y") {
		t.Fatal("it goes on")
	}
}

func TestRulesApplyPerMemberPair(t *testing.T) {
	n := NewNetwork(0)
	address := echo(t, n, func() uint64 { return 0xb })
	conn, lines := dialAsMember(t, address, 0xa)
	other, otherLines := dialAsMember(t, address, 0xc)
	n.Set(WithUnnamed(Rules{{0xa, 0xb}: {Hang: true}}))
	if !echoes(other, otherLines, "x") {
		t.Fatal("another pair was hit")
	}
	fmt.Fprintln(conn, "late")
	n.Set(nil)
	if !lines.Scan() || lines.Text() != "late" {
		t.Fatal("what was held back did not arrive:", lines.Text())
	}
	n.Set(WithUnnamed(Rules{{0xb, 0xa}: {Cut: true}}))
	if echoes(conn, lines, "x") {
		t.Fatal("a cut connection goes on")
	}
	if retried, lines := dialAsMember(t, address, 0xc); !echoes(retried, lines, "y") {
		t.Fatal("another pair was cut")
	}
}

func TestLatencyDelaysEachLineOnceWithoutQueueing(t *testing.T) {
	n := NewNetwork(200 * time.Millisecond)
	conn, lines := dialAsMember(t, echo(t, n, func() uint64 { return 2 }), 1)
	// One after the other, they would take longer than the deadline of the connection.
	const count = 200
	start := time.Now()
	go func() {
		for number := range count {
			fmt.Fprintln(conn, number)
			time.Sleep(time.Millisecond) // so that each is a piece
		}
	}()
	for number := range count {
		require.True(t, lines.Scan())
		require.Equal(t, fmt.Sprint(number), lines.Text())
		require.GreaterOrEqual(t, time.Since(start), 2*n.latency)
	}
}
