package api

import (
	"bufio"
	"crypto/rand"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"
	"net/http"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	grpcgzip "google.golang.org/grpc/encoding/gzip"

	. "etched.local/compat-tests/support/harness"
)

// largeWatch watches the keys of putLargeKeys.
const largeWatch = `{"create_request":{"key":"aw==","range_end":"bA==","prev_kv":true%s}}`

func putLargeKeys(t testing.TB, kv pb.KVClient, count, size int) {
	for i := range count {
		value := make([]byte, size)
		_, _ = rand.Read(value)
		_, err := kv.Put(t.Context(), &pb.PutRequest{Key: fmt.Append(nil, "k", i), Value: value})
		require.NoError(t, err)
	}
}

func deleteLargeKeys(t testing.TB, kv pb.KVClient) {
	_, err := kv.DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: []byte("k"), RangeEnd: []byte("l")})
	require.NoError(t, err)
}

// jsonWatchers opens watches, and reads their first line.
func jsonWatchers(t *testing.T, server *Server, count int) (watchers []*bufio.Reader) {
	for range count {
		response, err := http.Post(server.URL()+"/v3/watch", "application/json", strings.NewReader(fmt.Sprintf(largeWatch, "")))
		require.NoError(t, err)
		t.Cleanup(func() { response.Body.Close() })
		lines := bufio.NewReader(response.Body)
		_, err = lines.ReadString('\n')
		require.NoError(t, err)
		watchers = append(watchers, lines)
	}
	return watchers
}

// countEvents fails unless `text` is exactly one message.
func countEvents(t testing.TB, text string) int {
	var message struct {
		Result struct{ Events []json.RawMessage }
	}
	require.NoError(t, json.Unmarshal([]byte(text), &message), "%d bytes", len(text))
	return len(message.Result.Events)
}

// Python's etcd3gw parses each chunk as a message.
func TestLongLineIsOneChunk(t *testing.T) {
	OnBoth(t, func(c *Case) {
		putLargeKeys(c, c.KV, 20, 7_000)
		c.Put("k-large", strings.Repeat("v", 300_000))
		deleteLargeKeys(c, c.KV)
		// Short and long lines alternate: each watcher is created, and then gets its history.
		request := fmt.Sprintf(largeWatch, `,"start_revision":23`)
		events := 0
		for _, chunk := range chunksOf(c, "/v3/watch", strings.Repeat(request, 3), 6) {
			events += countEvents(c, chunk)
		}
		require.Equal(c, 3*21, events)
	})
}

func peakKiB(t *testing.T, server *Server) int {
	return int(MemoryBytes(t, server.Pid(), "VmHWM") >> 10)
}

func TestStalledJSONWatchersHoldNoCopiesOfALargeResponse(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	// Under the memory limit, the events are in the spill buffer.
	for _, env := range [][]string{nil, {"GOMEMLIMIT=256MiB"}} {
		server := StartIn(t, Etched, env)
		kv := pb.NewKVClient(server.Dial(t))
		const keys, size = 80, 100_000
		putLargeKeys(t, kv, keys, size)
		watchers := jsonWatchers(t, server, 10)
		before := peakKiB(t, server)
		deleteLargeKeys(t, kv)
		for _, watcher := range watchers {
			_, err := watcher.Peek(1)
			require.NoError(t, err)
		}
		copies := len(watchers) * keys * base64.StdEncoding.EncodedLen(size)
		require.Less(t, peakKiB(t, server)-before, copies/2>>10)
		line, err := watchers[0].ReadString('\n')
		require.NoError(t, err)
		require.Equal(t, keys, countEvents(t, line))
		server.Kill()
	}
}

// skipLine reads a line without keeping it, so that the test's garbage collector does not delay its own reads.
func skipLine(lines *bufio.Reader) error {
	for {
		if _, err := lines.ReadSlice('\n'); !errors.Is(err, bufio.ErrBufferFull) {
			return err
		}
	}
}

//test:timed
func TestEncodingLargeEventsDoesNotDelayOtherClients(t *testing.T) {
	NeedsEtched(t)
	// With fewer threads than streams, the test's own read would wait for a time slice of each decompressing stream.
	runtime.GOMAXPROCS(16)
	defer runtime.SetDefaultGOMAXPROCS()
	t.Run("2MB-mixed", func(t *testing.T) { requireFastReadsBesideEvents(t, 100, 6, 6) })
	if GateOrAll(false, true) {
		t.Run("30MB-json", func(t *testing.T) { requireFastReadsBesideEvents(t, 1500, 12, 0) })
		t.Run("30MB-gzip", func(t *testing.T) { requireFastReadsBesideEvents(t, 1500, 0, 12) })
	}
}

// requireFastReadsBesideEvents deletes `keys` values of 20 kB, and reads until all streams have received the events.
func requireFastReadsBesideEvents(t *testing.T, keys, jsonStreams, gzipStreams int) {
	server := StartIn(t, Etched, []string{"GOMAXPROCS=2"})
	kv := pb.NewKVClient(server.Dial(t))
	putLargeKeys(t, kv, keys, 20_000)
	received := make(chan error, jsonStreams+gzipStreams)
	for _, watcher := range jsonWatchers(t, server, jsonStreams) {
		go func() { received <- skipLine(watcher) }()
	}
	watch := pb.NewWatchClient(server.Dial(t))
	for range gzipStreams {
		stream, err := watch.Watch(t.Context(), grpc.UseCompressor(grpcgzip.Name), grpc.MaxCallRecvMsgSize(math.MaxInt32))
		require.NoError(t, err)
		require.NoError(t, stream.Send(CreateRequest(&pb.WatchCreateRequest{Key: []byte("k"), RangeEnd: []byte("l"), PrevKv: true})))
		_, err = stream.Recv()
		require.NoError(t, err)
		go func() {
			response, err := stream.Recv()
			if err == nil && len(response.Events) != keys {
				err = io.ErrUnexpectedEOF
			}
			received <- err
		}()
	}
	began := time.Now()
	deleteLargeKeys(t, kv)
	slowest := time.Since(began)
	for len(received) < cap(received) {
		asked := time.Now()
		_, err := kv.Range(t.Context(), &pb.RangeRequest{Key: []byte("a"), Serializable: true})
		require.NoError(t, err)
		slowest = max(slowest, time.Since(asked))
		require.Less(t, time.Since(began), 4*Deadline)
	}
	total := time.Since(began)
	for range cap(received) {
		require.NoError(t, <-received)
	}
	t.Logf("the events took %v, and the slowest call %v", total, slowest)
	// The bound is relative, because a debug build encodes ten times more slowly.
	require.Less(t, slowest, max(100*time.Millisecond, total/10))
}
