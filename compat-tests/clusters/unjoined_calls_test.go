// A member that has not joined its cluster yet fails no call, and finds the others wherever they serve clients.
package clusters

import (
	"context"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	. "etched.local/compat-tests/support/harness"
)

const visibleLine = "there is no quorum yet"

func firstResponse[Q, A any](stream grpc.BidiStreamingClient[Q, A], err error, request *Q) error {
	if err != nil {
		return err
	}
	// Recv reports why Send has failed.
	_ = stream.Send(request)
	_, err = stream.Recv()
	return err
}

func TestFirstRestartedMemberWaitsInsteadOfReturningNoLeader(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, threeEtched).Members
	first := members[0]
	c := client(t, first)
	session := longSession(t, clientv3.WithRequireLeader(t.Context()), c)
	renewOften(t, c)
	for _, s := range members {
		s.Kill()
	}
	first.Launch(t)
	awaitLine(t, first, visibleLine)

	// The plain stubs stand for clients in other languages.
	stub := dialServices(t, first)
	longCtx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	ctx := clientv3.WithRequireLeader(longCtx)
	ready := grpc.WaitForReady(true)
	renew := func(ctx context.Context) error {
		stream, err := stub.LeaseKeepAlive(ctx, ready)
		return firstResponse(stream, err, &pb.LeaseKeepAliveRequest{ID: int64(session.Lease())})
	}
	calls := map[string]func() error{
		"watch": func() error {
			stream, err := stub.Watch(ctx, ready)
			create := &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("k")}}
			return firstResponse(stream, err, &pb.WatchRequest{RequestUnion: create})
		},
		"renewal":                         func() error { return renew(ctx) },
		"renewal that requires no leader": func() error { return renew(longCtx) },
		"put": func() error {
			_, err := stub.Put(ctx, &pb.PutRequest{Key: []byte("k")}, ready)
			return err
		},
		"serializable read": func() error {
			_, err := stub.Range(ctx, &pb.RangeRequest{Key: []byte("k"), Serializable: true}, ready)
			return err
		},
	}
	type result struct {
		name string
		err  error
	}
	results := make(chan result, len(calls))
	for name, call := range calls {
		go func() { results <- result{name, call()} }()
	}
	// This outlasts the request timeout of seven seconds.
	select {
	case early := <-results:
		t.Fatalf("the %s does not wait: %v", early.name, early.err)
	case <-session.Done():
		t.Fatal("the session of the Go client has ended")
	case <-time.After(8 * time.Second):
	}

	members[1].Launch(t)
	members[2].Launch(t)
	for range calls {
		late := <-results
		require.NoError(t, late.err, late.name)
	}
	renewOften(t, c)
	require.False(t, hasEnded(session))
}

// atOtherHost returns a URL with the port of this address, on another loopback host.
func atOtherHost(t *testing.T, address string) string {
	_, port, err := net.SplitHostPort(address)
	require.NoError(t, err)
	return "http://" + net.JoinHostPort("127.0.0.9", port)
}

func TestUnjoinedMemberProbesOtherMembersByGRPC(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	// Each function returns the flags of the member `s`. The last of `members` is the one that cannot join.
	httpPort := func(t *testing.T, s *Server, _ []*Server) []string {
		return []string{"--listen-client-http-urls=" + strings.Replace(s.URL(), s.Client, FreePort(t), 1)}
	}
	sharedURL := func(url string, s, listener *Server) []string {
		flags := []string{"--advertise-client-urls=" + url}
		if s == listener {
			flags = append(flags, "--listen-client-urls="+s.URL()+","+url)
		}
		return flags
	}
	// The URL leads to a healthy member, and nobody listens on its port at the peer hosts.
	balancerURL := atOtherHost(t, FreePort(t))
	balancer := func(_ *testing.T, s *Server, members []*Server) []string {
		return sharedURL(balancerURL, s, members[0])
	}
	// The URL leads to the asking member itself, and a healthy member has the same port at its peer host.
	localhost := func(t *testing.T, s *Server, members []*Server) []string {
		return sharedURL(atOtherHost(t, members[0].Client), s, members[2])
	}
	for name, setup := range map[string]struct {
		others          Kind
		flags           func(*testing.T, *Server, []*Server) []string
		hasAuth, hasTLS bool
	}{
		"a separate HTTP port, with users":      {Etched, httpPort, true, false},
		"a separate HTTP port, with TLS":        {Etched, httpPort, false, true},
		"etcd's separate HTTP port, with users": {Etcd, httpPort, true, false},
		"etcd's separate HTTP port, with TLS":   {Etcd, httpPort, false, true},
		"a load balancer in front of etcd":      {Etcd, balancer, false, false},
		"localhost":                             {Etched, localhost, false, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			cluster := PrepareCluster(t, []Kind{setup.others, setup.others, Etched}, "--bcrypt-cost=4")
			members, relays := cluster.Members, cluster.Relay(t)
			initial := cluster.Initial()
			authority := NewAuthority(t)
			cert := authority.Sign(t, "member")
			for _, s := range members {
				flags := []string{"--initial-cluster=" + initial}
				if setup.hasTLS {
					s.Secured = &ClientTLS{Authority: authority, Own: cert}
					flags = append(flags, "--listen-client-urls="+s.URL(), "--advertise-client-urls="+s.URL(), "--client-cert-auth",
						"--cert-file="+cert.CertFile, "--key-file="+cert.KeyFile, "--trusted-ca-file="+authority.File,
						"--peer-cert-file="+cert.CertFile, "--peer-key-file="+cert.KeyFile, "--peer-trusted-ca-file="+authority.File)
				}
				s.Launch(t, append(flags, setup.flags(t, s, members)...)...)
			}
			lost := members[2]
			var lostID uint64
			// The last response shows that the lost member has applied the client URLs of the others.
			for _, s := range members {
				Within(t, time.Minute, "a write", func() bool {
					response, err := pb.NewKVClient(s.Dial(t)).Put(soon(t), &pb.PutRequest{Key: []byte("k")}, grpc.WaitForReady(true))
					lostID = response.GetHeader().GetMemberId()
					return err == nil
				})
			}
			if setup.hasAuth {
				enableAuthWithRoot(t, lost)
			}
			lost.Stop(t)
			isolate(relays, lost, lostID)
			for _, s := range members[:2] {
				Within(t, time.Minute, "a leader", func() bool {
					_, err := pb.NewKVClient(s.Dial(t)).Txn(clientv3.WithRequireLeader(soon(t)), &pb.TxnRequest{})
					return err == nil
				})
				relays[s].Hold(0, lostID)
			}
			lost.Launch(t)
			awaitLine(t, lost, hiddenLine)
			heldConnection(t, lost)
			require.NotContains(t, lost.Log(), visibleLine)

			for _, s := range members {
				s.Kill()
			}
			lost.Launch(t)
			awaitLine(t, lost, visibleLine)
			require.NotContains(t, lost.Log(), hiddenLine)
			if !setup.hasAuth && !setup.hasTLS {
				require.NotEmpty(t, Database(t, lost))
			}
		})
	}
}
