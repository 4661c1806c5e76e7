package api

import (
	"bufio"
	"context"
	"crypto/tls"
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/gorilla/websocket"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	. "etched.local/compat-tests/support/harness"
)

// openWatches opens a watch by each protocol. Each result waits for the next response, and never reconnects.
func openWatches(t *testing.T, s *Server, ca *Authority, pair Pair) map[string]func() error {
	const create = `{"create_request":{"key":"aw=="}}`
	entry := Server{Client: s.Client, Secured: &ClientTLS{Authority: ca, Own: pair}}
	ctx, cancel := context.WithTimeout(t.Context(), Deadline)
	t.Cleanup(cancel)
	watch := need(pb.NewWatchClient(entry.Dial(t)).Watch(ctx))
	request := &pb.WatchCreateRequest{Key: []byte("k")}
	require.NoError(t, watch.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: request}}))

	dialer := websocket.Dialer{TLSClientConfig: ca.Trusting(t, pair)}
	socket, _, err := dialer.Dial("wss://"+s.Client+"/v3/watch", nil)
	require.NoError(t, err)
	t.Cleanup(func() { socket.Close() })
	require.NoError(t, socket.SetReadDeadline(time.Now().Add(Deadline)))
	require.NoError(t, socket.WriteMessage(websocket.TextMessage, []byte(create)))

	connection := need(tls.Dial("tcp", s.Client, ca.Trusting(t, pair)))
	t.Cleanup(func() { connection.Close() })
	require.NoError(t, connection.SetDeadline(time.Now().Add(Deadline)))
	need(fmt.Fprintf(connection, "POST /v3/watch HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n%s", len(create), create))
	events := bufio.NewReader(need(http.ReadResponse(bufio.NewReader(connection), nil)).Body)

	next := map[string]func() error{
		"gRPC":      func() error { _, err := watch.Recv(); return err },
		"WebSocket": func() error { _, _, err := socket.ReadMessage(); return err },
		"HTTP":      func() error { _, err := events.ReadString('\n'); return err },
	}
	for protocol, receive := range next {
		require.NoError(t, receive(), protocol)
	}
	return next
}

func TestReloadedCRLEndsOnlyTheConnectionsOfRevokedClients(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	ca := NewAuthority(t)
	own := ca.Sign(t, "server")
	kept := ca.Sign(t, "")
	revoked := ca.Sign(t, "")
	s := Start(t, Etched, bothOnOne, "--cert-file="+own.CertFile, "--key-file="+own.KeyFile, "--trusted-ca-file="+ca.File,
		"--client-crl-file="+ca.Revoke(t))
	staying := openWatches(t, s, ca, kept)
	ending := openWatches(t, s, ca, revoked)
	ca.Revoke(t, revoked)
	for protocol, receive := range ending {
		err := receive()
		require.Error(t, err, protocol)
		require.NotRegexp(t, "timeout|DeadlineExceeded", err.Error(), protocol)
	}
	need(pb.NewKVClient(s.Dial(t)).Put(t.Context(), &pb.PutRequest{Key: []byte("k")}))
	for protocol, receive := range staying {
		require.NoError(t, receive(), protocol)
	}
}
