package proxies

import (
	"fmt"
	"io"
	"net"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/net/http2"

	. "etched.local/compat-tests/support/harness"
)

func TestMessagesThroughAProxyHaveLimits(t *testing.T) {
	etcd, etched := EachAlone(t, func(t *testing.T, kind Kind) string {
		proxy := before(t, Start(t, kind), "--max-send-bytes=1000", "--max-recv-bytes=2000")
		client := connect(t, proxy.Address)
		_, sent := client.Put(soon(t), "k", strings.Repeat("v", 1000))
		for number := range 3 {
			put(t, client, fmt.Sprint("k", number), strings.Repeat("v", 900))
		}
		_, received := client.Get(soon(t), "k", clientv3.WithPrefix())
		return fmt.Sprintf("%v\n%v", sent, received)
	})
	if etcd != etched || !strings.Contains(etcd, "vs. 1000") || !strings.Contains(etcd, "vs. 2000") {
		t.Errorf("ETCD:\n%s\nETCHED:\n%s", etcd, etched)
	}
}

// open begins an HTTP/2 connection without a library, which would answer by itself.
func open(t *testing.T, address string) *http2.Framer {
	t.Helper()
	connection, err := net.Dial("tcp", address)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { connection.Close() })
	_ = connection.SetDeadline(time.Now().Add(Deadline))
	if _, err := io.WriteString(connection, http2.ClientPreface); err != nil {
		t.Fatal(err)
	}
	framer := http2.NewFramer(connection, connection)
	if err := framer.WriteSettings(); err != nil {
		t.Fatal(err)
	}
	return framer
}

func TestAProxyLeavesClientsThatDoNotAnswer(t *testing.T) {
	each(t, func(t *testing.T, kind Kind) {
		proxy := before(t, Start(t, kind), "--grpc-keepalive-interval=1s", "--grpc-keepalive-timeout=1s")
		framer, pings := open(t, proxy.Address), 0
		for {
			frame, err := framer.ReadFrame()
			if ping, isPing := frame.(*http2.PingFrame); err == nil && isPing && !ping.IsAck() {
				pings++
			}
			if err, isTimeout := err.(net.Error); isTimeout && err.Timeout() {
				t.Fatal("the connection stays open")
			}
			if err != nil {
				break
			}
		}
		if pings == 0 {
			t.Error("it sent no ping")
		}
	})
}

// Not on etcd: it ends connections with many pings, and the limit for streams concerns no calls.
func TestAProxyTakesAnyPingsAndLimitsStreams(t *testing.T) {
	t.Parallel()
	proxy := before(t, Start(t, Etched), "--grpc-keepalive-min-time=1h", "--max-concurrent-streams=7")
	framer, answers := open(t, proxy.Address), 0
	const pings = 20
	for number := range byte(pings) {
		if err := framer.WritePing(false, [8]byte{number}); err != nil {
			t.Fatal(err)
		}
	}
	for answers < pings {
		frame, err := framer.ReadFrame()
		if err != nil {
			t.Fatalf("after %d answers: %v", answers, err)
		}
		switch frame := frame.(type) {
		case *http2.PingFrame:
			answers++
		case *http2.SettingsFrame:
			if streams, _ := frame.Value(http2.SettingMaxConcurrentStreams); !frame.IsAck() && streams != 7 {
				t.Errorf("%d streams are allowed", streams)
			}
		}
	}
}
