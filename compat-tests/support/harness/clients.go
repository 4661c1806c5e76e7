package harness

// Connections that are closed when the test ends.

import (
	"cmp"
	"io"
	"net/http"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
)

// Dial opens a connection of its own to the server.
func (s *Server) Dial(t testing.TB, options ...grpc.DialOption) *grpc.ClientConn {
	t.Helper()
	if s.Secured != nil {
		secured := credentials.NewTLS(s.Secured.Authority.Trusting(t, s.Secured.Own))
		options = slices.Concat([]grpc.DialOption{grpc.WithTransportCredentials(secured)}, options)
	}
	return DialAddress(t, s.Client, options...)
}

// DialAddress opens a connection to a host:port. It has no TLS unless an option says so.
func DialAddress(t testing.TB, address string, options ...grpc.DialOption) *grpc.ClientConn {
	t.Helper()
	options = append([]grpc.DialOption{
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(1 << 30)),
	}, options...)
	conn, err := grpc.NewClient("passthrough:///"+address, options...)
	require.NoError(t, err)
	t.Cleanup(func() { conn.Close() })
	return conn
}

// NewClient returns etcd's Go client, without its log. The dial timeout is Deadline unless the config has one.
func NewClient(t testing.TB, config clientv3.Config) *clientv3.Client {
	t.Helper()
	config.Logger, config.DialTimeout = zap.NewNop(), cmp.Or(config.DialTimeout, Deadline)
	client, err := clientv3.New(config)
	require.NoError(t, err)
	t.Cleanup(func() { client.Close() })
	return client
}

// ClientOf is NewClient for these servers, without TLS or a user.
func ClientOf(t testing.TB, servers ...*Server) *clientv3.Client {
	t.Helper()
	var config clientv3.Config
	for _, s := range servers {
		config.Endpoints = append(config.Endpoints, s.Client)
	}
	return NewClient(t, config)
}

// ClientAs is NewClient with a login, unless the user is empty.
func ClientAs(t testing.TB, user, password string, endpoints ...string) *clientv3.Client {
	t.Helper()
	return NewClient(t, clientv3.Config{Endpoints: endpoints, Username: user, Password: password})
}

// HTTPGet returns the status and the body of a response.
func HTTPGet(t testing.TB, url string) (status int, body string) {
	t.Helper()
	response, err := http.Get(url)
	require.NoError(t, err)
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	require.NoError(t, err)
	return response.StatusCode, string(text)
}

// Page is HTTPGet for a response that must have the status 200.
func Page(t testing.TB, url string) string {
	t.Helper()
	status, body := HTTPGet(t, url)
	require.Equal(t, http.StatusOK, status, "%s: %s", url, body)
	return body
}

// HTTPStatus is the status of a response, or 0 if there is none.
func HTTPStatus(url string) int {
	response, err := http.Get(url)
	if err != nil {
		return 0
	}
	response.Body.Close()
	return response.StatusCode
}
