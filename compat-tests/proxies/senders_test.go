package proxies

// Clients that send more than fits into the memory limit have to wait, and hold nobody up if they stall.

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	. "etched.local/compat-tests/support/harness"
)

func TestConcurrentLargeWritesStayWithinMemoryLimit(t *testing.T) {
	NeedsEtched(t)
	// The time of a request follows the election timeout. On a busy machine, it must not expire.
	server := StartIn(t, Etched, OnCores(t, 64, "GOMEMLIMIT=128MiB"), "--election-timeout=30000")
	text, err := json.Marshal(map[string][]byte{"key": []byte("k"), "value": make([]byte, 500_000)})
	require.NoError(t, err)
	ctx, cancel := context.WithTimeout(t.Context(), longTimeout)
	defer cancel()
	var senders sync.WaitGroup
	// The value is in the branch that does not run, so the test needs little time for the store.
	write, crowded := &pb.TxnRequest{Failure: putOps(1_000_000)}, dialSmallWindow(t, server.Client)
	for n := range 60 {
		for _, conn := range []*grpc.ClientConn{crowded, dialSmallWindow(t, server.Client)} {
			senders.Go(func() {
				_, err := pb.NewKVClient(conn).Txn(ctx, write, grpc.WaitForReady(true))
				assert.NoError(t, err)
			})
		}
		if n%10 == 0 {
			senders.Go(func() {
				response, err := http.Post(server.URL()+"/v3/kv/put", "application/json", bytes.NewReader(text))
				if assert.NoError(t, err) {
					body, _ := io.ReadAll(response.Body)
					assert.Equal(t, http.StatusOK, response.StatusCode, "%s", body)
					response.Body.Close()
				}
			})
		}
	}
	senders.Wait()
	requireWithin(t, server, 128)
}

func TestIdleHTTP1ConnectionsKeepNoLargeBuffers(t *testing.T) {
	server := limitedServer(t, "64MiB")
	// The server reads what follows the first value, and needs no time to decode it.
	text := append([]byte(`{"key":"YQ=="}`), bytes.Repeat([]byte(" "), 2<<20)...)
	for range 70 {
		client := http.Client{Transport: &http.Transport{}, Timeout: longTimeout}
		defer client.CloseIdleConnections()
		for range 2 {
			response, err := client.Post(server.URL()+"/v3/kv/range", "application/json", bytes.NewReader(text))
			require.NoError(t, err)
			body, _ := io.ReadAll(response.Body)
			response.Body.Close()
			require.Equal(t, http.StatusOK, response.StatusCode, "%s", body)
		}
	}
	// Idle connections must leave at least half of the limit.
	requireWithin(t, server, 32)
}

// upload is a transaction of 1 MB that is sent only as far as the test says.
type upload struct {
	body *io.PipeWriter
	rest []byte
	// The status code, or the text of an error.
	result chan string
}

// uploads returns a function that begins one more upload on the same connection.
func uploads(t *testing.T, address string) func() *upload {
	message, err := proto.Marshal(&pb.TxnRequest{Failure: putOps(1_000_000)})
	require.NoError(t, err)
	framed := append([]byte{0, 0, byte(len(message) >> 16), byte(len(message) >> 8), byte(len(message))}, message...)
	client := http.Client{Transport: &http.Transport{Protocols: new(http.Protocols), MaxConnsPerHost: 1}, Timeout: longTimeout}
	client.Transport.(*http.Transport).Protocols.SetUnencryptedHTTP2(true)
	t.Cleanup(client.CloseIdleConnections)
	return func() *upload {
		reader, body := io.Pipe()
		t.Cleanup(func() { body.Close() })
		result := make(chan string, 1)
		go func() {
			response, err := client.Post("http://"+address+"/etcdserverpb.KV/Txn", "application/grpc", reader)
			if err != nil {
				result <- err.Error()
				return
			}
			defer response.Body.Close()
			_, _ = io.Copy(io.Discard, response.Body)
			result <- fmt.Sprint(response.Header.Get("grpc-message"), response.Trailer.Get("grpc-status"))
		}()
		return &upload{body, framed, result}
	}
}

func (u *upload) send(bytes int) {
	// If the call has failed, its result says why.
	_, _ = u.body.Write(u.rest[:bytes])
	u.rest = u.rest[bytes:]
}

func (u *upload) finish() string {
	u.send(len(u.rest))
	u.body.Close()
	return <-u.result
}

// startLongTimeoutServer starts a server with 64 MiB.
// The time of a request follows the election timeout, and must not expire on a busy machine.
func startLongTimeoutServer(t *testing.T) *Server {
	NeedsEtched(t)
	t.Parallel()
	return StartIn(t, Etched, []string{"GOMEMLIMIT=64MiB"}, "--election-timeout=30000")
}

func TestStalledUploadsDoNotBlockOthersAndCanResume(t *testing.T) {
	begin := uploads(t, startLongTimeoutServer(t).Client)
	stalled := make([]*upload, 10)
	for n := range stalled {
		stalled[n] = begin()
		stalled[n].send(100_000)
	}
	for _, sender := range slices.Backward(stalled) {
		require.Equal(t, "0", sender.finish())
	}
}

// The slow senders have all the memory for large writes, and are just too fast to count as stalled.
func TestSlowUploadsDoNotBlockOthers(t *testing.T) {
	server, slow := startLongTimeoutServer(t), make([]*upload, 8)
	for n := range slow {
		slow[n] = uploads(t, server.Client)()
		slow[n].send(100_000)
		// This waits until the first part has passed flow control, so the sender has its memory.
		slow[n].send(1)
	}
	fast, result := uploads(t, server.Client)(), make(chan string, 1)
	go func() { result <- fast.finish() }()
	for ticks := time.Tick(400 * time.Millisecond); len(result) == 0; <-ticks {
		for _, sender := range slow {
			require.Greater(t, len(sender.rest), 9000, "the write has waited for the slow senders")
			sender.send(9000)
		}
	}
	require.Equal(t, "0", <-result)
	for _, sender := range slow {
		require.Equal(t, "0", sender.finish())
	}
}

// The proxy needs 600 MB of memory for this test.
func TestProxyRejectsOnlyLargeRequestsWhileTooManyAreIncomplete(t *testing.T) {
	Needs(t, "$ETCHED_MUCH_MEMORY")
	proxy := before(t, startLongTimeoutServer(t))
	begin, stalled := uploads(t, proxy.Address), make([]*upload, 600)
	for n := range stalled {
		stalled[n] = begin()
		stalled[n].send(999_000)
	}
	isAnswered := func(sender *upload) bool { return len(sender.result) > 0 }
	Eventually(t, "a request is refused", func() bool { return slices.ContainsFunc(stalled, isAnswered) })
	require.Equal(t, "etcdserver: too many requests", <-stalled[slices.IndexFunc(stalled, isAnswered)].result)
	require.Contains(t, beginCall(t, dialSmallWindow(t, proxy.Address), "KV/Range", firstKeys(1)).finish(), "0 keys")
	for _, sender := range stalled[1:] {
		sender.body.Close()
	}
	Eventually(t, "the memory is free again", func() bool { return begin().finish() == "0" })
	require.Equal(t, "0", stalled[0].finish())
}
