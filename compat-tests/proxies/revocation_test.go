package proxies

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	. "etched.local/compat-tests/support/harness"
)

func TestProxyEndsOnlyTheConnectionsOfRevokedClients(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	ca := NewAuthority(t)
	own := ca.Sign(t, "proxy")
	revoked := ca.Sign(t, "revoked")
	server := Start(t, Etched)
	proxy := before(t, server, "--cert-file="+own.CertFile, "--key-file="+own.KeyFile, "--trusted-ca-file="+ca.File,
		"--client-crl-file="+ca.Revoke(t))
	ctx, cancel := context.WithTimeout(t.Context(), Deadline)
	defer cancel()
	watch := func(pair Pair) pb.Watch_WatchClient {
		entry := Server{Client: proxy.Address, Secured: &ClientTLS{Authority: ca, Own: pair}}
		stream, err := pb.NewWatchClient(entry.Dial(t)).Watch(ctx)
		require.NoError(t, err)
		request := &pb.WatchCreateRequest{Key: []byte("k")}
		require.NoError(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: request}}))
		_, err = stream.Recv()
		require.NoError(t, err)
		return stream
	}
	staying := watch(ca.Sign(t, "kept"))
	ending := watch(revoked)
	ca.Revoke(t, revoked)
	_, err := ending.Recv()
	require.Equal(t, codes.Unavailable, status.Code(err), err)
	put(t, connect(t, server.Client), "k", "v")
	response, err := staying.Recv()
	require.NoError(t, err)
	require.Len(t, response.Events, 1)
}

func TestProxyRefusesClientChecksThatWouldHaveNoEffect(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	ca := NewAuthority(t)
	for flag, fix := range map[string]string{
		"--trusted-ca-file=" + ca.File:      "add --cert-file",
		"--client-crl-file=" + ca.Revoke(t): "add --trusted-ca-file",
	} {
		run := Refused(t, Etched, nil, "grpc-proxy", "start", "--listen-addr=<client>", "--endpoints=<peer>", flag)
		require.Equal(t, 1, run.Code, run.Output)
		require.Contains(t, run.Output, fix)
	}
}
