package proxies

import (
	"context"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	. "etched.local/compat-tests/support/harness"
	"etched.local/compat-tests/support/relay"
)

// heldConn counts what a client sends. The client receives nothing while `hold` is locked.
type heldConn struct {
	net.Conn
	sent *atomic.Int64
	hold *sync.RWMutex
}

func (c heldConn) Write(bytes []byte) (int, error) {
	c.sent.Add(int64(len(bytes)))
	return c.Conn.Write(bytes)
}

func (c heldConn) Read(buffer []byte) (int, error) {
	count, err := c.Conn.Read(buffer)
	c.hold.RLock()
	defer c.hold.RUnlock()
	return count, err
}

func TestLargeRequestsOfHighLatencyClientAreNotThrottled(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	// The time of a request follows the election timeout. On a busy machine, it must not expire.
	server := StartIn(t, Etched, []string{"GOMEMLIMIT=128MiB"}, "--election-timeout=30000")
	// Unlike TCP, a relay takes all that the windows of HTTP/2 allow.
	link, err := relay.NewNetwork(30*time.Millisecond).Listen("127.0.0.1:0", server.Client, func() uint64 { return 0 })
	require.NoError(t, err)
	defer link.Close()
	var hold sync.RWMutex
	var sent atomic.Int64
	kv := pb.NewKVClient(server.Dial(t, grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) {
		conn, err := net.Dial("tcp", link.Address)
		return heldConn{conn, &sent, &hold}, err
	})))
	ctx, cancel := context.WithTimeout(t.Context(), longTimeout)
	defer cancel()
	const requestBytes = 1_400_000
	request := &pb.TxnRequest{Failure: putOps(requestBytes)}
	write := func() {
		_, err := kv.Txn(ctx, request)
		assert.NoError(t, err)
	}
	for _, flood := range []int{0, 100} {
		// The client has the new settings at the latest with the second response.
		write()
		write()
		hold.Lock()
		sent.Store(0)
		var writers sync.WaitGroup
		writers.Go(write)
		assert.Eventually(t, func() bool { return sent.Load() >= requestBytes }, longTimeout, 10*time.Millisecond, "the request waits for a window")
		for range flood {
			writers.Go(write)
		}
		hold.Unlock()
		writers.Wait()
	}
	requireWithin(t, server, 96)
}
