package harness

// The parts of simple proxies on loopback, which run until the test ends.

import (
	"errors"
	"io"
	"net"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
)

func listenOnLoopback(t testing.TB) net.Listener {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	t.Cleanup(func() { listener.Close() })
	return listener
}

// ServeTCP handles each connection in a goroutine of its own, and then closes it. It returns its address.
func ServeTCP(t testing.TB, handle func(net.Conn)) string {
	t.Helper()
	listener := listenOnLoopback(t)
	go func() {
		for conn, err := listener.Accept(); err == nil; conn, err = listener.Accept() {
			go func() {
				defer conn.Close()
				handle(conn)
			}()
		}
	}()
	return listener.Addr().String()
}

// Splice copies bytes in both directions until one ends, and closes both connections.
func Splice(caller, server net.Conn) {
	defer caller.Close()
	go func() {
		defer server.Close()
		_, _ = io.Copy(server, caller)
	}()
	_, _ = io.Copy(caller, server)
}

// ServeGRPC returns the server's address.
func ServeGRPC(t testing.TB, server *grpc.Server) string {
	t.Helper()
	listener := listenOnLoopback(t)
	go func() { _ = server.Serve(listener) }()
	t.Cleanup(server.Stop)
	return listener.Addr().String()
}

// InterceptCalls returns the address of a gRPC proxy for the server. `before` gets the full method name of each call.
// If it returns an error, the call fails with that, and is not forwarded.
func InterceptCalls(t testing.TB, server *Server, before func(method string) error) string {
	t.Helper()
	upstream := server.Dial(t)
	handle := func(_ any, caller grpc.ServerStream) error {
		method, _ := grpc.MethodFromServerStream(caller)
		if err := before(method); err != nil {
			return err
		}
		return forwardCall(caller, upstream, method)
	}
	return ServeGRPC(t, grpc.NewServer(grpc.ForceServerCodec(BytesCodec{}), grpc.UnknownServiceHandler(handle)))
}

func forwardCall(caller grpc.ServerStream, upstream *grpc.ClientConn, method string) error {
	headers, _ := metadata.FromIncomingContext(caller.Context())
	call, err := upstream.NewStream(metadata.NewOutgoingContext(caller.Context(), headers),
		&grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, method, grpc.ForceCodec(BytesCodec{}))
	if err != nil {
		return err
	}
	go func() {
		for request := []byte(nil); caller.RecvMsg(&request) == nil && call.SendMsg(request) == nil; {
		}
		_ = call.CloseSend()
	}()
	for {
		var response []byte
		if err := call.RecvMsg(&response); err != nil {
			caller.SetTrailer(call.Trailer())
			if errors.Is(err, io.EOF) {
				return nil
			}
			return err
		}
		if err := caller.SendMsg(response); err != nil {
			return err
		}
	}
}
