package clusters

import (
	"context"
	"errors"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	. "etched.local/compat-tests/support/harness"
)

// services are the clients of one member. They repeat no call and no login.
type services struct {
	pb.KVClient
	pb.LeaseClient
	pb.WatchClient
	pb.AuthClient
	pb.ClusterClient
	pb.MaintenanceClient
}

func dialServices(t *testing.T, s *Server) services {
	conn := s.Dial(t)
	return services{
		pb.NewKVClient(conn), pb.NewLeaseClient(conn), pb.NewWatchClient(conn),
		pb.NewAuthClient(conn), pb.NewClusterClient(conn), pb.NewMaintenanceClient(conn),
	}
}

func mustCall[Q, A any](t *testing.T, ctx context.Context, call func(context.Context, Q, ...grpc.CallOption) (A, error), request Q) A {
	t.Helper()
	response, err := call(ctx, request)
	require.NoError(t, err)
	return response
}

// addUsers adds the administrators "root" and "admin", and "app" with an empty role of that name.
func (s services) addUsers(t *testing.T) {
	mustCall(t, soon(t), s.RoleAdd, &pb.AuthRoleAddRequest{Name: "app"})
	for user, role := range map[string]string{"root": "root", "admin": "root", "app": "app"} {
		mustCall(t, soon(t), s.UserAdd, &pb.AuthUserAddRequest{Name: user, Password: "secret"})
		mustCall(t, soon(t), s.UserGrantRole, &pb.AuthUserGrantRoleRequest{User: user, Role: role})
	}
}

func (s services) enableAuth(t *testing.T) (root context.Context) {
	mustCall(t, soon(t), s.AuthEnable, &pb.AuthEnableRequest{})
	return s.login(t, "root")
}

func (s services) login(t *testing.T, user string) context.Context {
	token := mustCall(t, soon(t), s.Authenticate, &pb.AuthenticateRequest{Name: user, Password: "secret"}).Token
	return metadata.AppendToOutgoingContext(t.Context(), rpctypes.TokenFieldNameGRPC, token)
}

// localCalls need a permission, but no quorum.
func (s services) localCalls() map[string]func(context.Context) error {
	return map[string]func(context.Context) error{
		"Hash":        asked(s.Hash, &pb.HashRequest{}),
		"HashKV":      asked(s.HashKV, &pb.HashKVRequest{}),
		"Defragment":  asked(s.Defragment, &pb.DefragmentRequest{}),
		"LeaseLeases": asked(s.LeaseLeases, &pb.LeaseLeasesRequest{}),
		"Snapshot": func(ctx context.Context) error {
			stream, err := s.Snapshot(ctx, &pb.SnapshotRequest{})
			if err == nil {
				_, err = stream.Recv()
			}
			return err
		},
		"Watch": func(ctx context.Context) error {
			stream, err := s.Watch(ctx)
			if err != nil {
				return err
			}
			// Recv returns the error of a failed stream.
			_ = stream.Send(CreateRequest(&pb.WatchCreateRequest{Key: []byte("k"), StartRevision: 1}))
			response, err := stream.Recv()
			if response.GetCanceled() {
				return errors.New(response.CancelReason)
			}
			return err
		},
	}
}

// laggingCluster has a follower that gets heartbeats but no entries while it lags. Lease 1 has the key "k".
type laggingCluster struct {
	members          []*Server
	leader, follower services
	narrow           func(bytes int)
}

func startLaggingCluster(t *testing.T, flags ...string) laggingCluster {
	flags = append(flags, "--bcrypt-cost=4", "--strict-reconfig-check=false")
	cluster := PrepareCluster(t, []Kind{Etched, Etched, Etched}, flags...)
	relays, members := cluster.Relay(t), cluster.Members
	cluster.Begin(t)
	// The time for which a member waits for its quorum follows from this flag.
	members[2].Stop(t)
	members[2].RestartWith(t, "--election-timeout=20000")
	lead(t, members, members[0])
	ids := []uint64{id(t, members[0]), id(t, members[1]), id(t, members[2])}
	c := laggingCluster{members, dialServices(t, members[0]), dialServices(t, members[2]), func(bytes int) {
		relays[members[0]].Narrow(bytes, ids[2])
		relays[members[1]].Narrow(bytes, ids[2])
		relays[members[2]].Narrow(bytes, ids[:2]...)
	}}
	c.follower.addUsers(t)
	mustCall(t, soon(t), c.follower.LeaseGrant, &pb.LeaseGrantRequest{ID: 1, TTL: 600})
	mustCall(t, soon(t), c.follower.LeaseGrant, &pb.LeaseGrantRequest{ID: 2, TTL: 600})
	mustCall(t, soon(t), c.follower.Put, &pb.PutRequest{Key: []byte("k"), Lease: 1})
	return c
}

func (c laggingCluster) lag(t *testing.T, ctx context.Context) {
	c.narrow(3000)
	mustCall(t, ctx, c.leader.Put, &pb.PutRequest{Key: []byte("large"), Value: []byte(strings.Repeat("v", 100_000))})
}

func TestLaggingMemberEnforcesRevokedPermission(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	for _, revocation := range []string{"UserRevokeRole", "UserChangePassword", "JWT", "AuthEnable"} {
		t.Run(revocation, func(t *testing.T) {
			tokens := "--auth-token=simple"
			if revocation == "JWT" {
				_, tokens = jwtKey(t)
			}
			c := startLaggingCluster(t, tokens)
			root, staleCtx, s := t.Context(), t.Context(), c.follower
			if revocation != "AuthEnable" {
				root, staleCtx = s.enableAuth(t), s.login(t, "admin")
			}
			unusedURLs := func() []string { return []string{"http://" + FreePort(t)} }
			calls := s.localCalls()
			calls["Compact"] = asked(s.Compact, &pb.CompactionRequest{Revision: 2})
			calls["Alarm"] = asked(s.Alarm, &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: 1, Alarm: pb.AlarmType_NOSPACE})
			calls["MemberAdd"] = asked(s.MemberAdd, &pb.MemberAddRequest{PeerURLs: unusedURLs(), IsLearner: true})
			calls["MemberUpdate"] = asked(s.MemberUpdate, &pb.MemberUpdateRequest{ID: 1, PeerURLs: unusedURLs()})
			calls["MemberRemove"] = asked(s.MemberRemove, &pb.MemberRemoveRequest{ID: 1})
			calls["Downgrade"] = asked(s.Downgrade, &pb.DowngradeRequest{Action: pb.DowngradeRequest_CANCEL})
			calls["LeaseTimeToLive"] = asked(s.LeaseTimeToLive, &pb.LeaseTimeToLiveRequest{ID: 1, Keys: true})
			calls["LeaseKeepAlive"] = streamed(s.LeaseKeepAlive, &pb.LeaseKeepAliveRequest{ID: 1})
			calls["RoleAdd"] = asked(s.RoleAdd, &pb.AuthRoleAddRequest{Name: "new"})
			if revocation != "UserRevokeRole" {
				calls["LeaseGrant"] = asked(s.LeaseGrant, &pb.LeaseGrantRequest{TTL: 600})
				calls["LeaseRevoke"] = asked(s.LeaseRevoke, &pb.LeaseRevokeRequest{ID: 2})
				calls["MemberList"] = asked(s.MemberList, &pb.MemberListRequest{Linearizable: true})
			}
			c.lag(t, root)
			switch revocation {
			case "UserRevokeRole":
				mustCall(t, root, c.leader.UserRevokeRole, &pb.AuthUserRevokeRoleRequest{Name: "admin", Role: "root"})
			case "UserChangePassword", "JWT":
				mustCall(t, root, c.leader.UserChangePassword, &pb.AuthUserChangePasswordRequest{Name: "admin", Password: "new"})
			default:
				c.leader.enableAuth(t)
			}
			var wg sync.WaitGroup
			for name, call := range calls {
				wg.Go(func() {
					assert.Regexp(t, "permission denied|invalid auth token|user name is empty", call(staleCtx), name)
				})
			}
			// A read that times out shows that the member has lagged while the calls arrived.
			shortCtx, cancel := context.WithTimeout(root, 500*time.Millisecond)
			defer cancel()
			_, err := s.Range(shortCtx, &pb.RangeRequest{Key: []byte("k")})
			assert.Equal(t, codes.DeadlineExceeded, status.Code(err))
			c.narrow(0)
			wg.Wait()
		})
	}
}

func TestLaggingMemberRenewsLeasesButLeaksNoForbiddenKey(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	c := startLaggingCluster(t)
	root, app := c.follower.enableAuth(t), c.follower.login(t, "app")
	mustCall(t, app, c.follower.LeaseGrant, &pb.LeaseGrantRequest{ID: 3, TTL: 15})
	c.lag(t, root)
	mustCall(t, root, c.leader.Put, &pb.PutRequest{Key: []byte("secret"), Lease: 2})
	keys, result := &pb.LeaseTimeToLiveRequest{ID: 2, Keys: true}, make(chan error, 1)
	go func() { result <- asked(c.follower.LeaseTimeToLive, keys)(app) }()
	mustCall(t, app, c.follower.Status, &pb.StatusRequest{})
	renewals, err := c.follower.LeaseKeepAlive(app)
	require.NoError(t, err)
	require.NoError(t, renewals.Send(&pb.LeaseKeepAliveRequest{ID: 3}))
	renewed, err := renewals.Recv()
	require.NoError(t, err)
	require.EqualValues(t, 15, renewed.TTL)
	c.narrow(0)
	require.ErrorIs(t, <-result, rpctypes.ErrGRPCPermissionDenied)
	require.Len(t, mustCall(t, root, c.follower.LeaseTimeToLive, keys).Keys, 1)
}

func TestLaggingMemberServesUsersWithUnchangedPermissions(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	c := startLaggingCluster(t)
	s, key := c.follower, []byte("k")
	mustCall(t, soon(t), s.RoleGrantPermission, &pb.AuthRoleGrantPermissionRequest{Name: "app", Perm: &authpb.Permission{Key: key}})
	root, admin, app := s.enableAuth(t), s.login(t, "admin"), s.login(t, "app")
	c.lag(t, root)
	mustCall(t, root, c.leader.UserChangePassword, &pb.AuthUserChangePasswordRequest{Name: "admin", Password: "new"})
	timeToLive := asked(s.LeaseTimeToLive, &pb.LeaseTimeToLiveRequest{ID: 1, Keys: true})
	calls := s.localCalls()
	calls["LeaseTimeToLive"] = timeToLive
	// Its events would wait for the member anyway.
	delete(calls, "Watch")
	for name, call := range calls {
		require.NoError(t, call(root), name)
	}
	require.NoError(t, timeToLive(app))
	require.ErrorIs(t, calls["HashKV"](app), rpctypes.ErrGRPCPermissionDenied)

	// Callers whose rights have changed wait for the member.
	mustCall(t, root, c.leader.RoleRevokePermission, &pb.AuthRoleRevokePermissionRequest{Role: "app", Key: key})
	for _, staleCtx := range []context.Context{admin, app} {
		shortCtx, cancel := context.WithTimeout(staleCtx, time.Second)
		assert.Equal(t, codes.DeadlineExceeded, status.Code(timeToLive(shortCtx)))
		cancel()
	}
}

func TestRootCanMakeLocalCallsWithoutQuorum(t *testing.T) {
	t.Parallel()
	members := StartCluster(t, []Kind{Etched, Etched}, "--bcrypt-cost=4").Members
	s := dialServices(t, members[0])
	s.addUsers(t)
	root := s.enableAuth(t)
	members[1].Kill()
	calls := s.localCalls()
	calls["Status"], calls["MemberList"] = asked(s.Status, &pb.StatusRequest{}), asked(s.MemberList, &pb.MemberListRequest{})
	for name, call := range calls {
		assert.NoError(t, call(root), name)
		assert.ErrorContains(t, call(soon(t)), "user name is empty", name)
	}
}

func TestGrantReplacesOlderPermissionOnSameRange(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	s := dialServices(t, Start(t, Etched, "--bcrypt-cost=4"))
	s.addUsers(t)
	root, app := s.enableAuth(t), s.login(t, "app")
	kinds := []authpb.Permission_Type{authpb.Permission_READ, authpb.Permission_WRITE, authpb.Permission_READWRITE}
	for _, before := range kinds {
		for _, after := range kinds {
			for _, neighbour := range []string{"none", "older", "newer"} {
				name := before.String() + " to " + after.String() + " with " + neighbour
				key, inside, end := []byte(name), []byte(name+"/k"), []byte(name+"0")
				grant := func(kind authpb.Permission_Type, end []byte) *pb.AuthRoleGrantPermissionRequest {
					return &pb.AuthRoleGrantPermissionRequest{Name: "app", Perm: &authpb.Permission{PermType: kind, Key: key, RangeEnd: end}}
				}
				revoke := func(end []byte) {
					mustCall(t, root, s.RoleRevokePermission, &pb.AuthRoleRevokePermissionRequest{Role: "app", Key: key, RangeEnd: end})
				}
				ends := map[string][][]byte{"none": {end}, "older": {nil, end}, "newer": {end, nil}}[neighbour]
				for _, end := range ends {
					mustCall(t, root, s.RoleGrantPermission, grant(before, end))
				}
				if neighbour == "older" && after != before && after != authpb.Permission_READWRITE {
					require.ErrorIs(t, asked(s.RoleGrantPermission, grant(after, end))(app), rpctypes.ErrGRPCPermissionDenied, name)
					require.ErrorContains(t, asked(s.RoleGrantPermission, grant(after, end))(root), "revoke that permission first", name)
					revoke(end)
				}
				mustCall(t, root, s.RoleGrantPermission, grant(after, end))
				assert.Equal(t, after != authpb.Permission_READ, asked(s.Put, &pb.PutRequest{Key: inside})(app) == nil, name)
				assert.Equal(t, after != authpb.Permission_WRITE, asked(s.Range, &pb.RangeRequest{Key: inside})(app) == nil, name)
				for _, end := range ends {
					revoke(end)
				}
			}
		}
	}
}

func TestDowngradeCancelFailsWithoutQuorum(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	members := StartCluster(t, []Kind{Etched, Etched}).Members
	cancel := asked(dialServices(t, members[0]).Downgrade, &pb.DowngradeRequest{Action: pb.DowngradeRequest_CANCEL})
	require.NoError(t, cancel(soon(t)))
	members[1].Kill()
	require.ErrorIs(t, cancel(t.Context()), rpctypes.ErrGRPCTimeout)
}
