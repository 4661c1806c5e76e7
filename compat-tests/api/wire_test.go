package api

import (
	"context"
	"crypto/tls"
	"fmt"
	"math"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	. "etched.local/compat-tests/support/harness"
)

// What clients send as the authority: the first lines are those of etcd's own client 3.5.0 and 3.5.1, of the C core with
// several addresses, and of sockets.
var authorities = []string{
	"#initially=[http://127.0.0.1:2379]", "#initially=[http://a:1;http://b:2]", "127.0.0.1:2379/",
	"127.0.0.1:2379,127.0.0.1:2380", "ipv4:127.0.0.1:1", "%2Frun%2Fetcd.sock", "/run/etcd.sock", "unix:/run/etcd.sock",
	"", " ", "a b", "[::1", "::1", "[fe80::1%eth0]:2379", "a:b:c", "a:99999999", "\"", "<a>", "\\", "\u00e9.example",
	"\xff\xfe", "?", "#", strings.Repeat("a,", 2000), "etcd-0.etcd:2379",
}

func readOne(c *Case, r *raw, stream uint32, authority string) string {
	fields := grpcFields(rangePath)
	for i := range fields {
		if fields[i].Name == ":authority" {
			fields[i].Value = authority
		}
	}
	r.headers(stream, false, fields)
	r.data(stream, true, message(0, rangeBytes(c)))
	return r.outcome(stream)
}

func TestAnAuthorityMayBeAnything(t *testing.T) {
	OnBoth(t, func(c *Case) {
		c.Put("a", "1")
		one := openRaw(c, c.Server)
		for i, authority := range authorities {
			alone := openRaw(c, c.Server)
			for stream := uint32(1); stream < 6; stream += 2 {
				c.Notef(fmt.Sprintf("%.40q, call %d", authority, stream), "%s", readOne(c, alone, stream, authority))
			}
			c.Notef(fmt.Sprintf("%.40q beside others", authority), "%s", readOne(c, one, uint32(2*i+1), authority))
		}
		stillServes(c)
	})
}

// overTls opens a connection on which both gRPC and HTTP are spoken.
func overTls(c *Case, ca *made) *raw {
	config := trusting(ca, nil, 0)
	config.NextProtos = []string{"h2"}
	conn, err := tls.Dial("tcp", c.Server.Client, config)
	require.NoError(c, err)
	return overConn(c, conn)
}

func TestAnAuthorityMayBeAnythingOverTlsToo(t *testing.T) {
	files, ca := newFolder(t), root("ca", p256())
	flags := append(files.serverPair(ca.sign("server", p256())), bothOnOne)
	OnBoth(t, func(c *Case) {
		AwaitSettled(c)
		for _, authority := range authorities {
			r := overTls(c, ca)
			c.Notef(fmt.Sprintf("gRPC %.40q", authority), "%s", readOne(c, r, 1, authority))
			r.headers(3, true, []field{
				{Name: ":method", Value: "GET"}, {Name: ":scheme", Value: "https"},
				{Name: ":authority", Value: authority}, {Name: ":path", Value: "/version"},
			})
			c.Notef(fmt.Sprintf("HTTP %.40q", authority), "%s", r.outcome(3))
		}
	}, flags...)
}

func TestMethodsAndPathsThatAreNoneAreNamedInTheAnswer(t *testing.T) {
	OnBoth(t, func(c *Case) {
		for _, path := range []string{"etcdserverpb.KV/Range", "/a b/c", "?", "?/etcdserverpb.KV/Range", rangePath + "#a", "/\"/\u00e9", "/%2F/%"} {
			c.Note("path "+path, exchange(c, grpcFields(path), message(0, rangeBytes(c))))
		}
		for _, method := range []string{"PO ST", "%50OST", "post", "(", "\u00e9"} {
			c.Note("method "+method, exchange(c, grpcFields(rangePath, field{Name: ":method", Value: method}), message(0, rangeBytes(c))))
		}
		for _, scheme := range []string{"unix", "a b", "1"} {
			c.Note("scheme "+scheme, exchange(c, grpcFields(rangePath, field{Name: ":scheme", Value: scheme}), message(0, rangeBytes(c))))
		}
		stillServes(c)
	})
}

// A request that no server takes ends its stream, and others of the connection go on.
func TestABrokenRequestLeavesItsConnectionAlone(t *testing.T) {
	OnBoth(t, func(c *Case) {
		c.Put("a", "1")
		r, stream := openRaw(c, c.Server), uint32(1)
		for _, odd := range []field{{Name: "X-Upper", Value: "1"}, {Name: ":foo", Value: "1"}, {Name: "x", Value: "\x01"}, {Name: "a b", Value: "1"}} {
			r.headers(stream, true, grpcFields(rangePath, odd))
			c.Notef(fmt.Sprintf("%q", odd.Name), "%s", r.outcome(stream))
			c.Notef(fmt.Sprintf("after %q", odd.Name), "%s", readOne(c, r, stream+2, "test"))
			stream += 4
		}
	})
}

// patient is a connection whose client takes any number of answers before it reads one.
func patient(c *Case) *grpc.ClientConn {
	return c.Server.Dial(c, grpc.WithInitialWindowSize(1<<30), grpc.WithInitialConnWindowSize(1<<30))
}

func TestALeaseStreamMayHaveAnyNumberOfRequestsWaiting(t *testing.T) {
	OnBoth(t, func(c *Case) {
		const count = 50000
		c.Grant(7, 6000)
		stream, err := pb.NewLeaseClient(patient(c)).LeaseKeepAlive(context.Background())
		require.NoError(c, err)
		for i := 0; i < count; i++ {
			if err := stream.Send(&pb.LeaseKeepAliveRequest{ID: 7}); err != nil {
				c.Fatalf("request %d: %v", i, err)
			}
		}
		for i := 0; i < count; i++ {
			if answer, err := stream.Recv(); err != nil || answer.TTL != 6000 {
				c.Fatalf("answer %d: %v, %v", i, answer, err)
			}
		}
	})
}

// fill sends requests of so many bytes, at most `most`, and goes on with that when it returns: once as many have gone out
// as the server lets a client send whose stream nobody reads.
func fill(c *Case, send func() error, bytes, most int64) {
	c.Helper()
	window := int64(1 << 20)
	if c.Server.Real() {
		window = 1<<16 - 1
	}
	full, failed := make(chan struct{}), make(chan error, 1)
	go func() {
		for sent := int64(1); sent <= most; sent++ {
			if err := send(); err != nil {
				failed <- err
				return
			}
			if sent == min(window/bytes, most) {
				close(full)
			}
		}
	}()
	select {
	case <-full:
	case err := <-failed:
		c.Fatal(err)
	}
}

// prefixed is how many bytes a message has on the wire, with gRPC's five before it.
func prefixed(m proto.Message) int64 { return int64(5 + proto.Size(m)) }

func TestAWatchStreamMayHaveAnyNumberOfRequestsWaiting(t *testing.T) {
	OnBoth(t, func(c *Case) {
		const count = 100000
		stream, err := pb.NewWatchClient(c.Conn).Watch(context.Background())
		require.NoError(c, err)
		// Nobody reads, so the server can neither answer nor go on taking requests.
		request := CreateRequest(WatchKey("a"))
		fill(c, func() error { return stream.Send(request) }, prefixed(request), count)
		for i := 0; i < count; i++ {
			if answer, err := stream.Recv(); err != nil || !answer.Created || answer.Canceled {
				c.Fatalf("answer %d: %v, %v", i, answer, err)
			}
		}
	})
}

func TestStreamsThatAreNotReadLeaveOthersOfTheirConnectionAlone(t *testing.T) {
	OnBoth(t, func(c *Case) {
		c.Grant(7, 6000)
		ctx, stop := context.WithCancel(context.Background())
		defer stop()
		request := &pb.LeaseKeepAliveRequest{ID: 7}
		var streams []pb.Lease_LeaseKeepAliveClient
		for range 3 {
			stream, err := pb.NewLeaseClient(c.Conn).LeaseKeepAlive(ctx)
			require.NoError(c, err)
			fill(c, func() error { return stream.Send(request) }, prefixed(request), math.MaxInt64)
			streams = append(streams, stream)
		}
		c.Put("a", "1")
		for i, stream := range streams {
			// More than a connection could keep that has ended.
			for range 20000 {
				if _, err := stream.Recv(); err != nil {
					c.Fatalf("stream %d has ended: %v", i, err)
				}
			}
		}
	})
}

func TestEmptyFramesDoNotEndAConnection(t *testing.T) {
	OnBoth(t, func(c *Case) {
		c.Put("a", "1")
		r := openRaw(c, c.Server)
		for stream := uint32(1); stream < 100; stream += 2 {
			r.headers(stream, false, grpcFields(rangePath))
			body := message(0, rangeBytes(c))
			for i := range body {
				r.data(stream, false, nil)
				r.data(stream, false, body[i:i+1])
			}
			r.data(stream, true, nil)
			c.Notef("each", "%s", r.outcome(stream))
		}
	})
}

func TestHeadRequestsOverTlsHaveNoBody(t *testing.T) {
	files, ca := newFolder(t), root("ca", p256())
	flags := append(files.serverPair(ca.sign("server", p256())), bothOnOne)
	OnBoth(t, func(c *Case) {
		AwaitSettled(c)
		r, stream := overTls(c, ca), uint32(1)
		for _, path := range []string{"/metrics", "/version", "/health", "/livez", "/nope", "/debug/vars", "/v3/kv/range", "/v3"} {
			r.headers(stream, true, []field{
				{Name: ":method", Value: "HEAD"}, {Name: ":scheme", Value: "https"},
				{Name: ":authority", Value: "localhost"}, {Name: ":path", Value: path},
			})
			c.Note(path, r.outcome(stream))
			stream += 2
		}
	}, flags...)
}

// A client whose time is over in the middle of a message must not read a status there: that would be a broken server.
//
//test:timed
func TestAStatusNeverFollowsHalfAMessage(t *testing.T) {
	OnBoth(t, func(c *Case) {
		value := string(make([]byte, 1<<20))
		for i := 0; i < 8; i++ {
			c.Put(fmt.Sprintf("k%d", i), value)
		}
		asked, err := proto.Marshal(&pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l")})
		require.NoError(c, err)
		const timeout = 500 * time.Millisecond
		r := openRaw(c, c.Server)
		r.headers(1, false, grpcFields(rangePath, field{Name: "grpc-timeout", Value: "500m"}))
		r.data(1, true, message(0, asked))
		// There is no room for more than the beginning until the time is over, which no event tells on etcd.
		time.Sleep(2 * timeout)
		_ = r.framer.WriteWindowUpdate(0, 1<<30)
		_ = r.framer.WriteWindowUpdate(1, 1<<30)
		end := r.outcome(1)
		whole := strings.Contains(end, "grpc-status 0") && !strings.Contains(end, " 65535 bytes")
		if !whole && !strings.HasSuffix(end, "reset CANCEL") {
			c.Errorf("%s", end)
		}
	})
}

func TestARequestThatIsRefusedBelowGrpcIsInTheLog(t *testing.T) {
	server := Start(t, Etched)
	if server.Real() {
		t.Skip("etcd says nothing of it")
	}
	r := openRaw(t, server)
	r.headers(1, true, []field{{Name: ":method", Value: "POST"}})
	if end := r.outcome(1); end != "reset PROTOCOL_ERROR" {
		t.Errorf("%s", end)
	}
	Eventually(t, "a line with client and reason", func() bool {
		for _, line := range strings.Split(server.Log(), "\n") {
			if strings.Contains(line, r.conn.LocalAddr().String()) && strings.Contains(line, "PROTOCOL_ERROR") {
				return true
			}
		}
		return false
	})
}
