package clusters

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	. "etched.local/compat-tests/support/harness"
)

// Several times what a server gives a request.
const patience = 30 * time.Second

// asked calls a method and says how it ended, with nothing that could differ from run to run.
func asked[Q, A any](call func(context.Context, Q, ...grpc.CallOption) (A, error), request Q) func(context.Context) error {
	return func(ctx context.Context) error {
		_, err := call(ctx, request)
		return err
	}
}

// streamed sends one request and waits for the first answer, or for the end.
func streamed[Q, A any](open func(context.Context, ...grpc.CallOption) (grpc.BidiStreamingClient[Q, A], error), request *Q) func(context.Context) error {
	return func(ctx context.Context) error {
		stream, err := open(ctx)
		if err == nil {
			err = stream.Send(request)
		}
		// Send returns io.EOF if the server has refused the stream already. Recv then has the reason.
		if err == nil || errors.Is(err, io.EOF) {
			_, err = stream.Recv()
		}
		return err
	}
}

func TestAMemberThatLostItsClusterRefusesAsEtcdDoes(t *testing.T) {
	etcd, etched := EachAlone(t, func(t *testing.T, kind Kind) string {
		members := StartCluster(t, []Kind{kind, kind, kind}).Members
		c := client(t, members[0])
		lease, err := c.Grant(soon(t), 1000)
		require.NoError(t, err)
		put(t, c, "k", "v")
		sameHash(t, members)
		own := id(t, members[0])
		members[1].Kill()
		members[2].Kill()
		Within(t, 20*time.Second, "the loss of its leader", func() bool {
			status, err := c.Status(soon(t), members[0].URL())
			return err == nil && status.Leader == 0
		})
		conn := members[0].Dial(t)
		kv, leases, cluster := pb.NewKVClient(conn), pb.NewLeaseClient(conn), pb.NewClusterClient(conn)
		watch, maintenance, auth := pb.NewWatchClient(conn), pb.NewMaintenanceClient(conn), pb.NewAuthClient(conn)
		key, number := []byte("k"), int64(lease.ID)
		create := CreateRequest(&pb.WatchCreateRequest{Key: key})
		withLeader := func(call func(context.Context) error) func(context.Context) error {
			return func(ctx context.Context) error {
				return call(metadata.AppendToOutgoingContext(ctx, "hasleader", "true"))
			}
		}
		// Not an update of a member: etcd waits for a leader as long as its client does.
		calls := map[string]func(context.Context) error{
			"put":                     asked(kv.Put, &pb.PutRequest{Key: key}),
			"put with a leader":       withLeader(asked(kv.Put, &pb.PutRequest{Key: key})),
			"get":                     asked(kv.Range, &pb.RangeRequest{Key: key}),
			"serializable get":        asked(kv.Range, &pb.RangeRequest{Key: key, Serializable: true}),
			"delete":                  asked(kv.DeleteRange, &pb.DeleteRangeRequest{Key: key}),
			"transaction":             asked(kv.Txn, rangeTxn(&pb.RangeRequest{Key: key})),
			"serializable txn":        asked(kv.Txn, rangeTxn(&pb.RangeRequest{Key: key, Serializable: true})),
			"compaction":              asked(kv.Compact, &pb.CompactionRequest{Revision: 1}),
			"grant":                   asked(leases.LeaseGrant, &pb.LeaseGrantRequest{TTL: 100}),
			"revocation":              asked(leases.LeaseRevoke, &pb.LeaseRevokeRequest{ID: number}),
			"time to live":            asked(leases.LeaseTimeToLive, &pb.LeaseTimeToLiveRequest{ID: number}),
			"leases":                  asked(leases.LeaseLeases, &pb.LeaseLeasesRequest{}),
			"keep-alive":              streamed(leases.LeaseKeepAlive, &pb.LeaseKeepAliveRequest{ID: number}),
			"keep-alive with leader":  withLeader(streamed(leases.LeaseKeepAlive, &pb.LeaseKeepAliveRequest{ID: number})),
			"watch":                   streamed(watch.Watch, create),
			"watch with a leader":     withLeader(streamed(watch.Watch, create)),
			"members":                 asked(cluster.MemberList, &pb.MemberListRequest{Linearizable: true}),
			"members as known":        asked(cluster.MemberList, &pb.MemberListRequest{}),
			"addition of a member":    asked(cluster.MemberAdd, &pb.MemberAddRequest{PeerURLs: []string{"http://127.0.0.1:9"}}),
			"promotion":               asked(cluster.MemberPromote, &pb.MemberPromoteRequest{ID: own}),
			"removal":                 asked(cluster.MemberRemove, &pb.MemberRemoveRequest{ID: own}),
			"alarms":                  asked(maintenance.Alarm, &pb.AlarmRequest{}),
			"change of the leader":    asked(maintenance.MoveLeader, &pb.MoveLeaderRequest{TargetID: own}),
			"hash":                    asked(maintenance.HashKV, &pb.HashKVRequest{}),
			"state of authentication": asked(auth.AuthStatus, &pb.AuthStatusRequest{}),
			"user":                    asked(auth.UserAdd, &pb.AuthUserAddRequest{Name: "u", Password: "p"}),
		}
		var lock sync.Mutex
		var said []string
		var all sync.WaitGroup
		for name, call := range calls {
			all.Go(func() {
				ctx, cancel := context.WithTimeout(context.Background(), patience)
				defer cancel()
				err := call(ctx)
				answer := fmt.Sprintf("%s: %s %q", name, status.Code(err), status.Convert(err).Message())
				if ctx.Err() != nil {
					answer = name + ": no answer"
				}
				lock.Lock()
				defer lock.Unlock()
				said = append(said, answer)
			})
		}
		all.Wait()
		slices.Sort(said)
		return strings.Join(said, "\n")
	})
	if etcd != etched {
		t.Errorf("etcd says\n%s\n\nand etched\n%s", etcd, etched)
	}
}

func rangeTxn(request *pb.RangeRequest) *pb.TxnRequest {
	return &pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: request}}}}
}
