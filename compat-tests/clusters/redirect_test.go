// A member that cannot serve sends Go's clients to the others, if it has the gate RedirectClients.
package clusters

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	. "etched.local/compat-tests/support/harness"
)

const redirectClients = "--feature-gates=RedirectClients=true"

func awaitImpairment(t *testing.T, s *Server, reasons ...string) {
	t.Helper()
	Within(t, time.Minute, "an impaired member", func() bool {
		metrics := httpBody(s, "/metrics")
		for _, reason := range reasons {
			if strings.Contains(metrics, `reason="`+reason+`",state="impaired"`) {
				return true
			}
		}
		return false
	})
}

// hasRefused reports whether the member has ended a call of this method as unavailable.
func hasRefused(s *Server, method string) bool {
	for line := range strings.Lines(httpBody(s, "/metrics")) {
		if strings.HasPrefix(line, `grpc_server_handled_total{grpc_code="Unavailable",grpc_method="`+method+`"`) {
			return !strings.HasSuffix(line, " 0\n")
		}
	}
	return false
}

// hasStarted reports whether the member has received exactly this many calls of the method.
func hasStarted(s *Server, method string, calls int) bool {
	for line := range strings.Lines(httpBody(s, "/metrics")) {
		if strings.HasPrefix(line, `grpc_server_started_total{grpc_method="`+method+`"`) {
			return strings.HasSuffix(line, fmt.Sprintf(" %d\n", calls))
		}
	}
	return false
}

func isolate(relays map[*Server]*PeerRelay, s *Server, member uint64) {
	relays[s].Stop()
	for _, relay := range relays {
		relay.Refuse(member)
	}
}

// requireRedirectedWrites writes until the impaired member has redirected a write.
// Each write must succeed, and be applied once.
func requireRedirectedWrites(t *testing.T, c *clientv3.Client, impaired *Server) {
	t.Helper()
	var writes int64
	Within(t, time.Minute, "a redirected write", func() bool {
		for range 3 {
			_, err := c.Put(soon(t), "counted", "")
			require.NoError(t, err)
			writes++
		}
		return hasRefused(impaired, "Put")
	})
	for range 3 {
		response, err := c.Get(soon(t), "counted")
		require.NoError(t, err)
		require.Equal(t, writes, response.Kvs[0].Version)
	}
}

func TestLeaderlessMemberRedirectsOnlyWithFeatureGate(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	for _, flags := range [][]string{nil, {redirectClients}} {
		t.Run(fmt.Sprint(flags), func(t *testing.T) {
			t.Parallel()
			members, relays := behindRelays(t, threeEtched, 0, flags...)
			isolated, single := members[2], client(t, members[2])
			isolate(relays, isolated, id(t, isolated))
			awaitImpairment(t, isolated, "no_leader")
			_, err := single.Get(soon(t), "k", clientv3.WithSerializable())
			require.NoError(t, err)
			_, err = single.Status(soon(t), isolated.Client)
			require.NoError(t, err)
			require.False(t, hasRefused(isolated, "Range") || hasRefused(isolated, "Status"))
			_, err = single.Delete(clientv3.WithRequireLeader(soon(t)), "k")
			require.ErrorIs(t, err, rpctypes.ErrNoLeader)
			if flags == nil {
				go single.Txn(soon(t)).Then(clientv3.OpPut("k", "v")).Commit()
				Eventually(t, "a proposal", func() bool { return Metric(t, isolated, "etcd_server_proposals_pending") > 0 })
				require.False(t, hasRefused(isolated, "Txn"))
				return
			}
			requireRedirectedWrites(t, ClientOf(t, members...), isolated)
			// Equal requests in quick succession may be different calls of a client that has other endpoints.
			limitedRetries, err := clientv3.New(clientv3.Config{Endpoints: []string{isolated.Client}, MaxUnaryRetries: 20, Logger: zap.NewNop()})
			require.NoError(t, err)
			defer limitedRetries.Close()
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			_, err = limitedRetries.Put(ctx, "k", "v")
			require.ErrorContains(t, err, "there is no connection available")
		})
	}
}

func TestMemberWithHungDiskRedirectsRequestsButRenewsLeases(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, threeEtched, redirectClients).Members
	first := leader(t, members)
	slow := without(members, first)[0]
	single, moving := client(t, slow), client(t, slow)
	lease, err := single.Grant(soon(t), 600)
	require.NoError(t, err)
	events := moving.Watch(t.Context(), "k", clientv3.WithCreatedNotify(), clientv3.WithProgressNotify())
	<-events
	moving.SetEndpoints(slow.Client, first.Client)
	resume := sync.OnceFunc(hang(t, slow, "log"))
	defer resume()
	put(t, client(t, first), "k", "v")
	awaitImpairment(t, slow, "behind", "stalled")
	requireRedirectedWrites(t, ClientOf(t, members...), slow)
	require.True(t, nextResponse(t, events).IsProgressNotify())
	require.NotEmpty(t, nextResponse(t, events).Events)
	_, err = single.KeepAliveOnce(soon(t), lease.ID)
	require.NoError(t, err)

	// A change of the leader must not leave the impairment behind.
	awaitImpairment(t, slow, "stalled")
	others := without(members, slow)
	lead(t, others, without(others, first)[0])
	resume()
	awaitReady(t, slow)
	put(t, single, "k", "v")
}

//test:long
func TestPartitionedLeaderRedirectsKeepAlive(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members, relays := behindRelays(t, threeEtched, 0)
	c := client(t, members[0])
	lease, err := c.Grant(soon(t), 600)
	require.NoError(t, err)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	isolate(relays, members[0], id(t, members[0]))
	awaitImpairment(t, members[0], "no_leader")
	stream, err := pb.NewLeaseClient(c.ActiveConnection()).LeaseKeepAlive(ctx)
	require.NoError(t, err)
	require.NoError(t, stream.Send(&pb.LeaseKeepAliveRequest{ID: int64(lease.ID)}))
	_, err = stream.Recv()
	require.ErrorContains(t, err, "there is no connection available", "it must not wait for the request timeout")
}

func TestGatewayKeepAlivesSurviveShutdown(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members, _ := behindRelays(t, threeEtched, 50*time.Millisecond)
	lease, err := client(t, members[0]).Grant(soon(t), 600)
	require.NoError(t, err)
	var renewers sync.WaitGroup
	var renewals atomic.Int64
	for range 6 {
		renewers.Go(func() {
			for {
				request := strings.NewReader(fmt.Sprintf(`{"ID":"%d"}`, lease.ID))
				response, err := http.Post("http://"+members[1].Client+"/v3/lease/keepalive", "application/json", request)
				if err != nil {
					return
				}
				body, _ := io.ReadAll(response.Body)
				response.Body.Close()
				assert.NotContains(t, string(body), "error")
				renewals.Add(1)
			}
		})
	}
	Eventually(t, "renewals", func() bool { return renewals.Load() > 12 })
	members[1].Stop(t)
	renewers.Wait()
}

func enableAuthWithRoot(t *testing.T, s *Server) {
	t.Helper()
	admin := client(t, s)
	_, err := admin.UserAdd(soon(t), "root", "secret")
	require.NoError(t, err)
	_, err = admin.UserGrantRole(soon(t), "root", "root")
	require.NoError(t, err)
	_, err = admin.AuthEnable(soon(t))
	require.NoError(t, err)
}

// cutOffWithUsers starts three members with the user root, and cuts the last one off.
func cutOffWithUsers(t *testing.T, flags ...string) (healthy, isolated *Server) {
	members, relays := behindRelays(t, threeEtched, 0, append(flags, "--bcrypt-cost=4")...)
	isolated = members[2]
	isolatedID := id(t, isolated)
	enableAuthWithRoot(t, isolated)
	isolate(relays, isolated, isolatedID)
	awaitImpairment(t, isolated, "no_leader")
	return members[0], isolated
}

func rootClient(t *testing.T, endpoints ...string) *clientv3.Client {
	return ClientAs(t, "root", "secret", endpoints...)
}

func TestAuthenticatedKeepAliveAvoidsPartitionedMemberByDefault(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	healthy, isolated := cutOffWithUsers(t)
	c := rootClient(t, healthy.Client)
	lease, err := c.Grant(soon(t), 600)
	require.NoError(t, err)
	c.SetEndpoints(healthy.Client, isolated.Client)
	// A stream reaches the member only once the client's connection to it is ready.
	WithinSlowly(t, time.Minute, "a keep-alive stream that the member rejects", func() bool {
		leases := clientv3.NewLease(c)
		defer leases.Close()
		renewals, err := leases.KeepAlive(t.Context(), lease.ID)
		require.NoError(t, err)
		require.NotNil(t, <-renewals, "the client has given its lease up")
		return hasRefused(isolated, "LeaseKeepAlive")
	})
}

func TestAuthenticatedClientFailsOverFromPartitionedMember(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	healthy, isolated := cutOffWithUsers(t, redirectClients)
	c := rootClient(t, healthy.Client, isolated.Client)
	requireRedirectedWrites(t, c, isolated)
	lease, err := c.Grant(soon(t), 600)
	require.NoError(t, err)
	_, err = c.KeepAliveOnce(soon(t), lease.ID)
	require.NoError(t, err)
	// A stream reaches the member only while the client's connection to it is ready.
	WithinSlowly(t, time.Minute, "a watch that the member refuses", func() bool {
		watcher := clientv3.NewWatcher(c)
		defer watcher.Close()
		response := <-watcher.Watch(soon(t), "counted", clientv3.WithRev(1))
		require.NotEmpty(t, response.Events, response.Err())
		return hasRefused(isolated, "Watch")
	})

	// Unlike the streams above, this one is not repeated by gRPC, and each attempt begins with a login.
	renewals, err := c.KeepAlive(t.Context(), lease.ID)
	require.NoError(t, err)
	require.NotNil(t, <-renewals, "the client has given its lease up")
}

func TestLoginRequiringLeaderIsRedirectedOnlyIfDiskHangs(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, threeEtched, "--bcrypt-cost=4").Members
	healthy := leader(t, members)
	slow := without(members, healthy)[0]
	enableAuthWithRoot(t, slow)

	// The plain stub shows a rejection, which Go's client would hide by retrying.
	stub := dialServices(t, slow)
	ctx := metadata.AppendToOutgoingContext(t.Context(),
		rpctypes.MetadataClientAPIVersionKey, "3.7", rpctypes.MetadataRequireLeaderKey, rpctypes.MetadataHasLeader)
	results := make(chan error, 2)
	login := func() {
		_, err := stub.Authenticate(ctx, &pb.AuthenticateRequest{Name: "root", Password: "secret"})
		results <- err
	}

	resume := sync.OnceFunc(hang(t, slow, "log"))
	defer resume()
	go login()
	awaitImpairment(t, slow, "behind")
	go login()
	require.Never(t, func() bool { return len(results) > 0 }, 500*time.Millisecond, 10*time.Millisecond, "a login has ended")
	resume()
	require.NoError(t, <-results)
	require.NoError(t, <-results)

	defer hang(t, slow, "log")()
	login()
	require.ErrorContains(t, <-results, "request timed out")
	awaitImpairment(t, slow, "stalled")
	login()
	require.ErrorContains(t, <-results, "there is no connection available")

	// Go's client sends its previous token with a login. The member must not wait 7 seconds to apply that token.
	previous, err := client(t, healthy).Authenticate(soon(t), "root", "secret")
	require.NoError(t, err)
	ctx, cancel := context.WithTimeout(metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, previous.Token), 6*time.Second)
	defer cancel()
	login()
	require.ErrorContains(t, <-results, "there is no connection available")

	// The keep-alive stream that follows a login must not wait for its token either.
	renewals, err := stub.LeaseKeepAlive(ctx)
	require.NoError(t, err)
	_, err = renewals.Recv()
	require.Equal(t, codes.Unavailable, status.Code(err), "%v", err)
}
