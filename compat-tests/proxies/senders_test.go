package proxies

// Clients that send more than fits into the memory limit have to wait, and hold nobody up if they stall.

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	. "etched.local/compat-tests/harness"
)

func TestSendersOfLargeWritesWaitWithinTheMemoryLimit(t *testing.T) {
	NeedsEtched(t)
	// The time of a request follows the election timeout. On a busy machine, it must not expire.
	server := StartIn(t, Etched, []string{"GOMEMLIMIT=128MiB"}, "--election-timeout=30000")
	text, err := json.Marshal(map[string][]byte{"key": []byte("k"), "value": make([]byte, 500_000)})
	require.NoError(t, err)
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	var senders sync.WaitGroup
	// The value is in the branch that does not run, so the test needs little time for the store.
	write, crowded := &pb.TxnRequest{Failure: writing(1_000_000)}, narrow(t, server.Client)
	for n := range 60 {
		for _, conn := range []*grpc.ClientConn{crowded, narrow(t, server.Client)} {
			senders.Go(func() {
				_, err := pb.NewKVClient(conn).Txn(ctx, write, grpc.WaitForReady(true))
				assert.NoError(t, err)
			})
		}
		if n%10 == 0 {
			senders.Go(func() {
				answer, err := http.Post(server.URL()+"/v3/kv/put", "application/json", bytes.NewReader(text))
				if assert.NoError(t, err) {
					body, _ := io.ReadAll(answer.Body)
					assert.Equal(t, http.StatusOK, answer.StatusCode, "%s", body)
					answer.Body.Close()
				}
			})
		}
	}
	senders.Wait()
	requireWithin(t, server, 128)
}

func TestSendersThatStallHoldNobodyUpAndCanContinue(t *testing.T) {
	server := limitedServer(t, "64MiB")
	message, err := proto.Marshal(&pb.TxnRequest{Failure: writing(1_000_000)})
	require.NoError(t, err)
	framed := append([]byte{0, 0, byte(len(message) >> 16), byte(len(message) >> 8), byte(len(message))}, message...)
	client := http.Client{Transport: &http.Transport{Protocols: new(http.Protocols), MaxConnsPerHost: 1}, Timeout: patience}
	client.Transport.(*http.Transport).Protocols.SetUnencryptedHTTP2(true)
	defer client.CloseIdleConnections()
	const count, begun = 10, 100_000
	var bodies []*io.PipeWriter
	results := make(chan string, count)
	for range count {
		from, body := io.Pipe()
		go func() {
			answer, err := client.Post(server.URL()+"/etcdserverpb.KV/Txn", "application/grpc", from)
			if err != nil {
				results <- err.Error()
				return
			}
			defer answer.Body.Close()
			_, _ = io.Copy(io.Discard, answer.Body)
			results <- fmt.Sprint(answer.Header.Get("grpc-message"), answer.Trailer.Get("grpc-status"))
		}()
		_, err := body.Write(framed[:begun])
		require.NoError(t, err)
		bodies = append(bodies, body)
	}
	for n := range count {
		body := bodies[count-1-n]
		_, err := body.Write(framed[begun:])
		require.NoError(t, err)
		body.Close()
		require.Equal(t, "0", <-results)
	}
}
