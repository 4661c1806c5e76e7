package proxies

// Clients that are awkward but legal must get from etched what they get from etcd, under each memory limit.
// ETCHED_AWKWARD_SEED chooses other calls, and sends them to a cluster of two. On a busy machine, its elections fail writes.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"math/rand"
	"net"
	"os"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	. "etched.local/compat-tests/support/harness"
)

const (
	listKeys   = 40
	valueBytes = 100_000
	// A call that takes longer hangs.
	longTimeout = 8 * Deadline
)

func listKey(n int) []byte { return fmt.Appendf(nil, "list/%02d", n) }

func firstKeys(count int) *pb.RangeRequest {
	return &pb.RangeRequest{Key: listKey(0), RangeEnd: listKey(count), Serializable: true}
}

func rangeOps(request *pb.RangeRequest) []*pb.RequestOp {
	return []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: request}}}
}

func putOps(bytes int) []*pb.RequestOp {
	return []*pb.RequestOp{{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte("written"), Value: make([]byte, bytes)}}}}
}

func fillList(t *testing.T, server *Server) {
	kv, random := pb.NewKVClient(server.Dial(t)), rand.New(rand.NewSource(0))
	for n := range listKeys {
		value := make([]byte, valueBytes)
		random.Read(value[:valueBytes/10])
		_, err := kv.Put(soon(t), &pb.PutRequest{Key: listKey(n), Value: value})
		require.NoError(t, err)
	}
}

// dialSmallWindow connects with windows of a fixed size, so a stream that the test does not read takes only 64 KiB.
func dialSmallWindow(t *testing.T, address string) *grpc.ClientConn {
	return (&Server{Client: address}).Dial(t, grpc.WithStaticStreamWindowSize(64<<10), grpc.WithStaticConnWindowSize(1<<20))
}

// lazyCall is a call whose messages are read only when the test says so.
type lazyCall struct {
	method string
	stream grpc.ClientStream
	cancel func()
	// A watch is complete with so many events.
	events int
	keys   int
	sum    uint32
	// Empty until the call is complete.
	result string
}

func beginCall(t *testing.T, conn *grpc.ClientConn, method string, request proto.Message, options ...grpc.CallOption) *lazyCall {
	// The call has no deadline, so each timeout is the server's own.
	ctx, cancel := context.WithCancel(t.Context())
	time.AfterFunc(longTimeout, cancel)
	stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true, ClientStreams: method == "Watch/Watch"}, "/etcdserverpb."+method, options...)
	require.NoError(t, err)
	require.NoError(t, stream.SendMsg(request))
	return &lazyCall{method: method, stream: stream, cancel: cancel}
}

func (c *lazyCall) receive() (kvs []*mvccpb.KeyValue, err error) {
	switch c.method {
	case "KV/Range":
		var response pb.RangeResponse
		err = c.stream.RecvMsg(&response)
		kvs = response.Kvs
	case "KV/RangeStream":
		var response pb.RangeStreamResponse
		err = c.stream.RecvMsg(&response)
		kvs = response.GetRangeResponse().GetKvs()
	case "KV/Txn":
		var resp pb.TxnResponse
		err = c.stream.RecvMsg(&resp)
		for _, response := range resp.Responses {
			kvs = append(kvs, response.GetResponseRange().GetKvs()...)
		}
	default:
		var response pb.WatchResponse
		err = c.stream.RecvMsg(&response)
		for _, event := range response.Events {
			kvs = append(kvs, event.Kv)
		}
	}
	return kvs, err
}

// step reads one message.
func (c *lazyCall) step() {
	if c.result != "" {
		return
	}
	kvs, err := c.receive()
	for _, kv := range kvs {
		c.keys++
		c.sum = crc32.Update(c.sum, crc32.IEEETable, fmt.Appendf(kv.Value, "%s %d", kv.Key, kv.ModRevision))
	}
	switch {
	case errors.Is(err, io.EOF) || c.events > 0 && c.keys >= c.events:
		c.result = fmt.Sprintf("%d keys, sum %x", c.keys, c.sum)
	case status.Code(err) == codes.Unavailable && strings.Contains(err.Error(), "request timed out"),
		status.Code(err) == codes.DeadlineExceeded:
		// The server's text depends on when it has noticed the loss of the quorum.
		c.result = "timed out"
	case err != nil:
		c.result = err.Error()
	}
}

func (c *lazyCall) finish() string {
	for c.result == "" {
		c.step()
	}
	return c.result
}

func randomCall(t *testing.T, random *rand.Rand, conn *grpc.ClientConn) *lazyCall {
	count := []int{0, 1, 4, 15, listKeys}[random.Intn(5)]
	request := firstKeys(count)
	var options []grpc.CallOption
	if random.Intn(8) == 0 && count < listKeys {
		options = append(options, grpc.UseCompressor(gzip.Name))
	}
	switch random.Intn(8) {
	case 0, 1:
		return beginCall(t, conn, "KV/RangeStream", request, options...)
	case 2:
		return beginCall(t, conn, "KV/Txn", &pb.TxnRequest{Success: rangeOps(request)}, options...)
	case 3:
		return beginCall(t, conn, "KV/Txn", &pb.TxnRequest{Success: append(putOps(10), rangeOps(request)...)}, options...)
	case 4:
		return beginCall(t, conn, "KV/Txn", &pb.TxnRequest{Success: putOps(count * 25_000), Failure: rangeOps(request)}, options...)
	case 5:
		create := &pb.WatchCreateRequest{Key: listKey(0), RangeEnd: listKey(max(count, 1)), StartRevision: 1}
		call := beginCall(t, conn, "Watch/Watch", &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}, options...)
		call.events = max(count, 1)
		return call
	case 6:
		request.SortOrder = pb.RangeRequest_DESCEND
	}
	return beginCall(t, conn, "KV/Range", request, options...)
}

// runUnreadCalls begins calls on these connections, cancels some, and never reads others. It reads the rest late, bit
// by bit and out of order, and returns their results.
func runUnreadCalls(t *testing.T, random *rand.Rand, conns []*grpc.ClientConn) (results []string) {
	var read, canceled []*lazyCall
	for range 60 {
		call := randomCall(t, random, conns[random.Intn(len(conns))])
		switch choice := random.Intn(6); {
		case choice == 0:
			canceled = append(canceled, call)
		case choice > 2:
			read = append(read, call)
		}
	}
	for _, call := range canceled {
		read[random.Intn(len(read))].step()
		call.cancel()
	}
	for _, n := range random.Perm(len(read)) {
		read[random.Intn(len(read))].step()
		results = append(results, read[n].method+": "+read[n].finish())
	}
	return results
}

// startSingle starts a member with the list. It loses its quorum by the addition of a member that never answers.
func startSingle(t *testing.T, kind Kind, env []string, flags ...string) (server *Server, loseQuorum func()) {
	return startSingleBy(t, kind, Way{Env: env}, flags...)
}

func startSingleBy(t *testing.T, kind Kind, way Way, flags ...string) (server *Server, loseQuorum func()) {
	server = StartBy(t, kind, way, flags...)
	fillList(t, server)
	return server, func() {
		silent, err := net.Listen("tcp", "127.0.0.1:0")
		require.NoError(t, err)
		t.Cleanup(func() { silent.Close() })
		_, err = pb.NewClusterClient(server.Dial(t)).MemberAdd(soon(t), &pb.MemberAddRequest{PeerURLs: []string{"http://" + silent.Addr().String()}})
		require.NoError(t, err)
	}
}

// startPair starts two members with the list. The first loses its quorum when the second is killed.
func startPair(t *testing.T, kind Kind, env []string, flags ...string) (first *Server, loseQuorum func()) {
	cluster := PrepareCluster(t, []Kind{kind, kind}, flags...)
	cluster.Members[0].SetEnv(env...)
	cluster.Begin(t)
	fillList(t, cluster.Members[0])
	return cluster.Members[0], cluster.Members[1].Kill
}

// requireWithin checks the peak of a server's memory. The pages of its program do not count.
func requireWithin(t *testing.T, server *Server, limit int) {
	mebibytes := func(field string) int { return int(MemoryBytes(t, server.Pid(), field) >> 20) }
	peak := mebibytes("VmHWM") - mebibytes("RssFile")
	t.Logf("%d of %d MiB", peak, limit)
	require.LessOrEqual(t, peak, limit)
}

func TestAwkwardClientsGetSameResultsAsOnEtcd(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	seed, err := strconv.ParseInt(cmp.Or(os.Getenv("ETCHED_AWKWARD_SEED"), "1"), 10, 64)
	require.NoError(t, err)
	t.Log("seed", seed)
	start := startSingle
	if os.Getenv("ETCHED_AWKWARD_SEED") != "" {
		start = startPair
	}
	var rounds sync.WaitGroup
	round := func(kind Kind, limit int) *[]string {
		var results []string
		rounds.Go(func() {
			t.Run(fmt.Sprint(kind, "-", limit), func(t *testing.T) {
				var env []string
				if limit > 0 {
					env = append(env, fmt.Sprintf("GOMEMLIMIT=%dMiB", limit))
				}
				server, loseQuorum := start(t, kind, env)
				// etcd's own answers are the expected ones for calls through the proxy too.
				proxy := server.Client
				if kind == Etched {
					proxy = before(t, server).Address
				}
				random := rand.New(rand.NewSource(seed))
				conns := []*grpc.ClientConn{dialSmallWindow(t, server.Client), dialSmallWindow(t, proxy), dialSmallWindow(t, proxy)}
				results = runUnreadCalls(t, random, conns)
				loseQuorum()
				results = append(results, runUnreadCalls(t, random, conns)...)
				if limit > 0 {
					requireWithin(t, server, limit)
				}
			})
		})
		return &results
	}
	expected, actual := round(Etcd, 0), map[int]*[]string{}
	for _, limit := range []int{128, 256, 0} {
		actual[limit] = round(Etched, limit)
	}
	rounds.Wait()
	for limit, results := range actual {
		require.Equal(t, *expected, *results, "with a limit of %d MiB", limit)
	}
}

func limitedServer(t *testing.T, limit string) *Server {
	NeedsEtched(t)
	t.Parallel()
	return StartIn(t, Etched, OnCores(t, 64, "GOMEMLIMIT="+limit))
}

// beginUnreadLists begins so many lists, and waits until each has its headers.
func beginUnreadLists(t *testing.T, conn *grpc.ClientConn, method string, count int) (calls []*lazyCall) {
	for range count {
		calls = append(calls, beginCall(t, conn, method, firstKeys(listKeys)))
	}
	for _, call := range calls {
		headers, err := call.stream.Header()
		require.NoError(t, err)
		require.NotEmpty(t, headers, "the call hangs")
	}
	return calls
}

func TestStalledProxyClientDoesNotBlockOthers(t *testing.T) {
	server := limitedServer(t, "64MiB")
	fillList(t, server)
	proxy := before(t, server)
	stalled, other := beginUnreadLists(t, dialSmallWindow(t, proxy.Address), "KV/Range", 16), dialSmallWindow(t, proxy.Address)
	require.Contains(t, beginCall(t, other, "KV/Range", firstKeys(1)).finish(), "1 keys")
	list := beginCall(t, other, "KV/Range", firstKeys(listKeys)).finish()
	require.Contains(t, list, "40 keys")
	require.Equal(t, list, stalled[0].finish())
}

func TestRangeStreamsOnOneConnectionCanBeReadSequentially(t *testing.T) {
	server := limitedServer(t, "64MiB")
	fillList(t, server)
	conn := dialSmallWindow(t, server.Client)
	list := beginCall(t, conn, "KV/Range", firstKeys(listKeys)).finish()
	for _, call := range beginUnreadLists(t, conn, "KV/RangeStream", 10) {
		require.Equal(t, list, call.finish())
	}
}

// writesWithoutQuorum fills the memory for requests and that for answers. The channel gets the results of the writes.
func writesWithoutQuorum(t *testing.T, flags ...string) (*Server, *grpc.ClientConn, chan string) {
	NeedsEtched(t)
	t.Parallel()
	server, loseQuorum := startSingleBy(t, Etched, InMockCgroup(t, 64<<20), flags...)
	loseQuorum()
	conn, failed := dialSmallWindow(t, server.Client), make(chan string, 80)
	for n := range cap(failed) {
		// A write whose range has no limit may first wait for its member to catch up.
		keys := firstKeys(2)
		keys.Limit = int64(n % 3)
		call := beginCall(t, conn, "KV/Txn", &pb.TxnRequest{Success: putOps(n % 4 * 100_000), Failure: rangeOps(keys)})
		go func() { failed <- call.finish() }()
	}
	return server, conn, failed
}

// A read that waits for the writes comes after their timeout, which is 105 s here.
func TestWritesWithoutQuorumDoNotBlockLocalReads(t *testing.T) {
	_, conn, failed := writesWithoutQuorum(t, "--election-timeout=50000")
	for _, keys := range []int{1, 15} {
		require.Contains(t, beginCall(t, conn, "KV/Range", firstKeys(keys)).finish(), fmt.Sprint(keys, " keys"))
		require.Contains(t, beginCall(t, conn, "KV/Txn", &pb.TxnRequest{Success: rangeOps(firstKeys(keys))}).finish(), fmt.Sprint(keys, " keys"))
	}
	require.Zero(t, len(failed), "the reads have waited for the writes")
}

// A write that waits twice fails after a write that is sent at the first timeout.
func TestWritesWithoutQuorumTimeOutTogether(t *testing.T) {
	server, conn, failed := writesWithoutQuorum(t)
	count := cap(failed)
	// After this answer, the server has seen all the writes.
	require.Contains(t, beginCall(t, conn, "KV/Range", firstKeys(0)).finish(), "0 keys")
	require.Equal(t, "timed out", <-failed)
	require.Equal(t, "timed out", beginCall(t, dialSmallWindow(t, server.Client), "KV/Txn", &pb.TxnRequest{Success: putOps(1)}).finish())
	require.Equal(t, count-1, len(failed))
	for range count - 1 {
		require.Equal(t, "timed out", <-failed)
	}
}
