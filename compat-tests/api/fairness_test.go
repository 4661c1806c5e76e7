package api

import (
	"context"
	"fmt"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	. "etched.local/compat-tests/support/harness"
)

func TestRevokedPermissionCancelsWatch(t *testing.T) {
	OnBoth(t, func(c *Case) {
		a := nobody(c)
		watch := func(user asker) *Stream {
			s := c.OpenWatch(user.context())
			s.Create("created", &pb.WatchCreateRequest{Key: []byte("k"), RangeEnd: []byte("l")})
			return s
		}
		root := a.enable()
		// after notes whether the watch gets the next value, and checks that etched does as it should.
		expectAfter := func(change string, s *Stream, reason string) {
			done(root, "put", c.KV.Put, &pb.PutRequest{Key: []byte("k"), Value: []byte(change)})
			response := s.Take(change)
			c.Notef("after "+change, "canceled: %v", response.Canceled)
			require.Equal(c, reason != "" && !c.Server.Real(), response.Canceled, change)
			if response.Canceled {
				require.Empty(c, response.Events)
				require.Equal(c, reason, response.CancelReason)
			}
			s.End()
		}
		const denied = "rpc error: code = PermissionDenied desc = etcdserver: permission denied"
		user := func(name string) *Stream {
			done(root, "role", a.auth.RoleAdd, &pb.AuthRoleAddRequest{Name: name})
			root.permit(name, read, "k", "l")
			root.addUser(name, name)
			return watch(a.logIn(name, "pw-"+name))
		}
		s := user("a")
		done(root, "change", a.auth.UserDelete, &pb.AuthUserDeleteRequest{Name: "a"})
		expectAfter("the user is deleted", s, denied)
		s = user("b")
		done(root, "change", a.auth.UserRevokeRole, &pb.AuthUserRevokeRoleRequest{Name: "b", Role: "b"})
		expectAfter("the role is revoked", s, denied)
		s = user("c")
		done(root, "change", a.auth.RoleDelete, &pb.AuthRoleDeleteRequest{Role: "c"})
		expectAfter("the role is deleted", s, denied)
		s = user("d")
		root.permit("d", read, "k2", "")
		done(root, "change", a.auth.RoleRevokePermission, &pb.AuthRoleRevokePermissionRequest{Role: "d", Key: []byte("k"), RangeEnd: []byte("l")})
		expectAfter("a part of the range is revoked", s, denied)
		s = user("e")
		root.permit("e", authpb.Permission_WRITE, "k", "l")
		expectAfter("reading is replaced by writing", s, denied)
		for _, edit := range [][2]string{{"widened", "m"}, {"narrowed", "k2"}} {
			name, end := edit[0], edit[1]
			s = user(name)
			done(root, "change", a.auth.RoleRevokePermission, &pb.AuthRoleRevokePermissionRequest{Role: name, Key: []byte("k"), RangeEnd: []byte("l")})
			root.permit(name, read, "k", end)
			expectAfter("the role is "+name, s, "")
		}
		s = user("g")
		done(root, "change", a.auth.UserDelete, &pb.AuthUserDeleteRequest{Name: "g"})
		root.addUser("g", "g")
		expectAfter("another user has got the name", s, denied)
		s = user("f")
		done(root, "change", a.auth.UserChangePassword, &pb.AuthUserChangePasswordRequest{Name: "f", Password: "new"})
		done(root, "change", a.auth.UserDelete, &pb.AuthUserDeleteRequest{Name: "e"})
		expectAfter("the token has ended, and another user is deleted", s, "")
	}, cheap...)
}

func TestForbiddenPythonWatchFailsAndOtherWatchesContinue(t *testing.T) {
	NeedsEtched(t)
	server := Start(t, Etched, cheap...)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	must := func(_ any, err error) { require.NoError(t, err) }
	connect := func(user string) *clientv3.Client {
		return NewClient(t, clientv3.Config{Endpoints: []string{server.Client}, Username: user, Password: user,
			DialOptions: []grpc.DialOption{grpc.WithUserAgent("grpc-python/1.60.0")}})
	}
	setup := connect("")
	for _, name := range []string{"root", "app"} {
		must(setup.RoleAdd(ctx, name))
		must(setup.UserAdd(ctx, name, name))
		must(setup.UserGrantRole(ctx, name, name))
	}
	must(setup.RoleGrantPermission(ctx, "app", "k", "", clientv3.PermissionType(clientv3.PermRead)))
	must(setup.RoleGrantPermission(ctx, "app", "other", "", clientv3.PermissionType(clientv3.PermRead)))
	must(setup.AuthEnable(ctx))
	root := connect("root")
	stream, err := pb.NewWatchClient(connect("app").ActiveConnection()).Watch(ctx)
	require.NoError(t, err)
	for _, key := range []string{"k", "other"} {
		create := &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte(key)}}
		require.NoError(t, stream.Send(&pb.WatchRequest{RequestUnion: create}))
		must(stream.Recv())
	}
	must(root.RoleRevokePermission(ctx, "app", "k", ""))
	must(root.Put(ctx, "k", "secret"))
	denial, err := stream.Recv()
	require.NoError(t, err)
	require.True(t, denial.Canceled)
	require.Contains(t, denial.CancelReason, "permission denied")
	require.NotZero(t, denial.CompactRevision)
	require.Empty(t, denial.Events)
	must(root.Put(ctx, "other", "v"))
	next, err := stream.Recv()
	require.NoError(t, err)
	require.Len(t, next.Events, 1)
	require.Equal(t, "other", string(next.Events[0].Kv.Key))
}

func TestEnablingAuthEndsOnlyUnauthenticatedWatches(t *testing.T) {
	NeedsEtched(t)
	server := Start(t, Etched, cheap...)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	anonymous, root := ClientOf(t, server), ClientAs(t, "root", "root", server.Client)
	_, err := anonymous.UserAdd(ctx, "root", "root")
	require.NoError(t, err)
	_, err = anonymous.UserGrantRole(ctx, "root", "root")
	require.NoError(t, err)
	anonymousWatch, rootWatch := anonymous.Watch(ctx, "k", clientv3.WithCreatedNotify()), root.Watch(ctx, "k", clientv3.WithCreatedNotify())
	require.True(t, (<-anonymousWatch).Created && (<-rootWatch).Created)
	_, err = anonymous.AuthEnable(ctx)
	require.NoError(t, err)
	_, err = root.Put(ctx, "k", "v")
	require.NoError(t, err)
	require.Len(t, (<-rootWatch).Events, 1)
	for response := range anonymousWatch {
		require.Empty(t, response.Events)
	}
	require.NoError(t, ctx.Err(), "the server has ended the watch")
}

func TestObserveEndsWhenPermissionIsLost(t *testing.T) {
	NeedsEtched(t)
	OnBoth(t, func(c *Case) {
		c.Put("a/1", "leader")
		alice, _, root := keys(nobody(c))
		leaders, err := v3electionpb.NewElectionClient(c.Conn).Observe(alice.context(), &v3electionpb.LeaderRequest{Name: []byte("a")})
		require.NoError(c, err)
		_, err = leaders.Recv()
		require.NoError(c, err)
		done(root, "delete", root.auth.UserDelete, &pb.AuthUserDeleteRequest{Name: "alice"})
		done(root, "put", c.KV.Put, &pb.PutRequest{Key: []byte("a/1"), Value: []byte("secret")})
		if !c.Server.Real() {
			response, err := leaders.Recv()
			require.Error(c, err, "it got %v", response)
			require.NotEqual(c, codes.DeadlineExceeded, status.Code(err))
		}
	}, cheap...)
}

// startWithMemoryLimit starts etched with a limit of memory, and with so many keys of 100 KB. Other writes come between
// them, so their records are scattered.
func startWithMemoryLimit(t *testing.T, limit string, count int) (*Server, pb.KVClient) {
	return startWithMemoryLimitBy(t, Way{Env: []string{"GOMEMLIMIT=" + limit}}, count)
}

func startWithMemoryLimitBy(t *testing.T, way Way, count int) (*Server, pb.KVClient) {
	NeedsEtched(t)
	t.Parallel()
	way.Env = append(way.Env, "GOMAXPROCS=1")
	server := StartBy(t, Etched, way)
	kv := pb.NewKVClient(server.Dial(t))
	for n := range count {
		_, err := kv.Txn(t.Context(), TxnOf(OpPut(fmt.Sprintf("p/%03d", n), strings.Repeat(fmt.Sprintf("%04d", n), 25_000))))
		require.NoError(t, err)
		for range 5 {
			_, err = kv.Put(t.Context(), &pb.PutRequest{Key: []byte("other")})
			require.NoError(t, err)
		}
	}
	return server, kv
}

func prefixRange(order pb.RangeRequest_SortOrder) *pb.RangeRequest {
	return &pb.RangeRequest{Key: []byte("p/"), RangeEnd: []byte("p0"), SortOrder: order}
}

func TestStartupLogsBudgetsDerivedFromLimits(t *testing.T) {
	server, _ := startWithMemoryLimit(t, "256MiB", 0)
	line := regexp.MustCompile(".*chose budgets.*").FindString(server.Log())
	for _, field := range []string{`"memory-limit-bytes":268435456`, `"memory-limit-source":"GOMEMLIMIT"`, `"cores":1`,
		`"network-threads":1`, `"requests-bytes":83886080`, `"cache-bytes":8388608`} {
		require.Contains(t, line, field)
	}
}

func TestKeysExceedingMemoryLimitLogWarning(t *testing.T) {
	server, kv := startWithMemoryLimit(t, "1MiB", 0)
	const warning = "the keys alone need more than the memory limit"
	require.NotContains(t, server.Log(), "the keys alone")
	var puts []*pb.RequestOp
	for n := range 120 {
		puts = append(puts, OpPut(fmt.Sprint(n, strings.Repeat("k", 10_000)), ""))
	}
	_, err := kv.Txn(t.Context(), TxnOf(puts...))
	require.NoError(t, err)
	Eventually(t, warning, func() bool { return strings.Contains(server.Log(), warning) })
}

// stalledCall sends a request on a connection of its own, and reads only its headers. The result reads all the rest.
func stalledCall[A proto.Message](t *testing.T, server *Server, path string, request proto.Message, response A) func() A {
	// A window of a fixed size: the client takes nothing more until the test asks for the message.
	conn := server.Dial(t, grpc.WithStaticStreamWindowSize(64<<10), grpc.WithStaticConnWindowSize(64<<10))
	stream, err := conn.NewStream(t.Context(), &grpc.StreamDesc{ServerStreams: true}, path)
	require.NoError(t, err)
	require.NoError(t, stream.SendMsg(request))
	require.NoError(t, stream.CloseSend())
	_, err = stream.Header()
	require.NoError(t, err)
	return func() A {
		require.NoError(t, stream.RecvMsg(response))
		return response
	}
}

// With this limit, each of these answers takes all the memory for its kind.
func TestSlowReadersDoNotBlockOthersAndGetFullResponses(t *testing.T) {
	const count = 90
	server, kv := startWithMemoryLimit(t, "64MiB", count)
	ctx, cancel := context.WithTimeout(t.Context(), 8*Deadline)
	defer cancel()
	inOrder, err := kv.Range(ctx, prefixRange(pb.RangeRequest_NONE))
	require.NoError(t, err)
	require.Len(t, inOrder.Kvs, count)
	sorted, err := kv.Range(ctx, prefixRange(pb.RangeRequest_DESCEND))
	require.NoError(t, err)
	reads := TxnOf(&pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: prefixRange(pb.RangeRequest_NONE)}})

	unsorted := stalledCall(t, server, rangePath, prefixRange(pb.RangeRequest_NONE), &pb.RangeResponse{})
	descending := stalledCall(t, server, rangePath, prefixRange(pb.RangeRequest_DESCEND), &pb.RangeResponse{})
	inTxn := stalledCall(t, server, "/etcdserverpb.KV/Txn", reads, &pb.TxnResponse{})
	compressed, err := kv.Range(ctx, prefixRange(pb.RangeRequest_DESCEND), grpc.UseCompressor(gzip.Name))
	require.NoError(t, err)
	require.Equal(t, digest(sorted), digest(compressed))
	deleted, err := kv.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: []byte("p/"), RangeEnd: []byte("p0"), PrevKv: true})
	require.NoError(t, err)
	require.Len(t, deleted.PrevKvs, count)

	require.Equal(t, digest(inOrder), digest(unsorted()))
	require.Equal(t, digest(sorted), digest(descending()))
	require.Equal(t, digest(inOrder), digest(inTxn().Responses[0].GetResponseRange()))
}

func TestResponseMayExceedGOMEMLIMIT(t *testing.T) {
	const count = 20
	_, kv := startWithMemoryLimit(t, "1MiB", count)
	sorted, err := kv.Range(t.Context(), prefixRange(pb.RangeRequest_DESCEND))
	require.NoError(t, err)
	require.Len(t, sorted.Kvs, count)
	deleted, err := kv.DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: []byte("p/"), RangeEnd: []byte("p0"), PrevKv: true})
	require.NoError(t, err)
	require.Len(t, deleted.PrevKvs, count)
}

func TestResponseOverMemoryLimitIsRejectedBeforeAnyWrite(t *testing.T) {
	const count = 40
	_, kv := startWithMemoryLimitBy(t, InMockCgroup(t, 8<<20), count)
	list := &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: prefixRange(pb.RangeRequest_NONE)}}
	requireRefused := func(_ proto.Message, err error) {
		t.Helper()
		require.Equal(t, codes.ResourceExhausted, status.Code(err))
		require.ErrorContains(t, err, "does not fit into the server's memory limit")
	}
	requireRefused(kv.Range(t.Context(), prefixRange(pb.RangeRequest_DESCEND)))
	requireRefused(kv.Txn(t.Context(), TxnOf(list)))
	requireRefused(kv.Txn(t.Context(), TxnOf(OpPut("p/new", ""), OpTxn(TxnOf(list)))))
	requireRefused(kv.DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: []byte("p/"), RangeEnd: []byte("p0"), PrevKv: true}))
	filtered := prefixRange(pb.RangeRequest_DESCEND)
	filtered.MaxModRevision = 2
	first, err := kv.Txn(t.Context(), TxnOf(&pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: filtered}}))
	require.NoError(t, err)
	require.Len(t, first.Responses[0].GetResponseRange().Kvs, 1)
	all, err := kv.Range(t.Context(), prefixRange(pb.RangeRequest_NONE))
	require.NoError(t, err)
	require.Len(t, all.Kvs, count)
}

func TestMemoryLimitCountsOnlyActualResponseSize(t *testing.T) {
	_, kv := startWithMemoryLimitBy(t, InMockCgroup(t, 8<<20), 40)
	list := &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: prefixRange(pb.RangeRequest_NONE)}}
	deletion := &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: []byte("p/"), RangeEnd: []byte("p/039")}}}
	var small []*pb.RequestOp
	for n := range 40 {
		small = append(small, OpPut(fmt.Sprint("p/small", n), ""))
	}
	unused, last := []*pb.RequestOp{list}, prefixRange(pb.RangeRequest_DESCEND)
	last.Limit = 40
	for n, txn := range []*pb.TxnRequest{
		{Success: small, Failure: unused},
		{Failure: unused},
		TxnOf(OpTxn(&pb.TxnRequest{Failure: unused})),
		TxnOf(&pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: last}}),
		TxnOf(deletion, list),
	} {
		_, err := kv.Txn(t.Context(), txn)
		require.NoError(t, err, "transaction %d", n)
	}
}

func TestLoginIsCheckedBeforeResponseSize(t *testing.T) {
	server, kv := startWithMemoryLimitBy(t, InMockCgroup(t, 8<<20), 40)
	auth := pb.NewAuthClient(server.Dial(t))
	_, err := auth.UserAdd(t.Context(), &pb.AuthUserAddRequest{Name: "root", Options: &authpb.UserAddOptions{NoPassword: true}})
	require.NoError(t, err)
	_, err = auth.UserGrantRole(t.Context(), &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"})
	require.NoError(t, err)
	_, err = auth.AuthEnable(t.Context(), &pb.AuthEnableRequest{})
	require.NoError(t, err)
	requireRefused := func(_ proto.Message, err error) {
		t.Helper()
		require.ErrorContains(t, err, "user name is empty")
	}
	list := &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: prefixRange(pb.RangeRequest_NONE)}}
	requireRefused(kv.DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: []byte("p/"), RangeEnd: []byte("p0"), PrevKv: true}))
	requireRefused(kv.Txn(t.Context(), TxnOf(OpPut("k", ""), list)))
	requireRefused(kv.Txn(t.Context(), TxnOf(list)))
	requireRefused(kv.Range(t.Context(), prefixRange(pb.RangeRequest_DESCEND)))
}
