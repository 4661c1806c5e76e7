package main

import (
	"context"
	"net"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"etched.local/compat-tests/robust/promises"
)

// refusingStore refuses the first put, and calls `done` when that put comes again.
type refusingStore struct {
	pb.UnimplementedKVServer
	appliesRefused bool
	done           func()

	mu      sync.Mutex
	refused string
	changes []promises.Change
}

func (s *refusingStore) Put(_ context.Context, put *pb.PutRequest) (*pb.PutResponse, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	key := string(put.Key)
	if s.refused != "" || s.appliesRefused {
		s.changes = append(s.changes, promises.Change{Key: key, Revision: int64(len(s.changes) + 2)})
	}
	switch s.refused {
	case "":
		s.refused = key
		return nil, status.Error(codes.Unavailable, "there is no connection available")
	case key:
		s.done()
	}
	return &pb.PutResponse{}, nil
}

func checkRefusedWrite(t *testing.T, isApplied bool) error {
	ctx, cancel := context.WithTimeout(t.Context(), readyDeadline)
	defer cancel()
	store, server := &refusingStore{appliesRefused: isApplied, done: cancel}, grpc.NewServer()
	pb.RegisterKVServer(server, store)
	var addresses []string
	for range 3 {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		require.NoError(t, err)
		addresses = append(addresses, listener.Addr().String())
		go func() { _ = server.Serve(listener) }()
	}
	require.NoError(t, plan{}.writeOnce(ctx, addresses))
	server.GracefulStop()
	require.ErrorIs(t, ctx.Err(), context.Canceled, "the library repeats the write")
	_, err := (&kept{Promises: promises.Record{Changes: store.changes}}).check()
	return err
}

func TestRejectedWriteFailsRoundOnlyIfProposed(t *testing.T) {
	require.ErrorContains(t, checkRefusedWrite(t, true), "applied twice")
	require.NoError(t, checkRefusedWrite(t, false))
}

func TestAThirdOfCIRoundsEnableClientRedirects(t *testing.T) {
	count := 0
	for seed := range int64(30) {
		if p := newPlan(seed+1, ""); redirects(p.Seed) {
			t.Logf("seed %d: %v", p.Seed, p)
			count++
		}
	}
	require.InDelta(t, 10, count, 3)
}
