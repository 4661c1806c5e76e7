// A restarted member that cannot join hides from gRPC clients while the others work, and serves its data when they do not.
package clusters

import (
	"context"
	"crypto/x509"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials/insecure"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"

	. "etched.local/compat-tests/support/harness"
)

const hiddenLine = "holding gRPC connections"

// balancedClient stands for clients in other languages: it uses the members in turn, and repeats no call itself.
func balancedClient(t *testing.T, members []*Server) pb.KVClient {
	t.Helper()
	var state resolver.State
	for _, s := range members {
		state.Addresses = append(state.Addresses, resolver.Address{Addr: s.Client})
	}
	endpoints := manual.NewBuilderWithScheme("members")
	endpoints.InitialState(state)
	conn, err := grpc.NewClient("members:///", grpc.WithResolvers(endpoints), grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultServiceConfig(`{"loadBalancingPolicy": "round_robin"}`))
	require.NoError(t, err)
	t.Cleanup(func() { conn.Close() })
	conn.Connect()
	return pb.NewKVClient(conn)
}

// heldConnection returns a connection whose handshake the member has not answered for a while.
func heldConnection(t *testing.T, s *Server) *grpc.ClientConn {
	t.Helper()
	conn := s.Dial(t)
	conn.Connect()
	require.Never(t, func() bool { return conn.GetState() == connectivity.Ready }, 1500*time.Millisecond, 50*time.Millisecond)
	return conn
}

func readLocally(t *testing.T, conn *grpc.ClientConn, want string) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	response, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte("k"), Serializable: true}, grpc.WaitForReady(true))
	require.NoError(t, err)
	require.Equal(t, want, string(response.Kvs[0].Value))
}

func TestMultiEndpointClientsAvoidUnjoinedMember(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	for name, setup := range map[string]struct {
		others Kind
		// arePeerPortsSilent is whether the member can learn about the others only at their client URLs.
		arePeerPortsSilent bool
	}{
		"raft is blocked":                {Etched, false},
		"the peer ports are silent":      {Etched, true},
		"raft with etcd is blocked":      {Etcd, false},
		"the peer ports of etcd are too": {Etcd, true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			members, relays := behindRelays(t, []Kind{setup.others, setup.others, Etched}, 0)
			lost := members[2]
			lostID := id(t, lost)
			put(t, client(t, lost), "k", "old")
			lost.Stop(t)
			isolate(relays, lost, lostID)
			put(t, client(t, members[0]), "k", "new")
			get(t, client(t, members[1]), "k", "new")
			if setup.arePeerPortsSilent {
				relays[members[0]].Hold(0, lostID)
				relays[members[1]].Hold(0, lostID)
			}
			lost.Launch(t)
			awaitLine(t, lost, hiddenLine)

			allEndpoints := ClientOf(t, members...)
			balanced := balancedClient(t, members)
			held := heldConnection(t, lost)
			for range 6 {
				for _, isSerializable := range []bool{true, false} {
					response := mustCall(t, soon(t), balanced.Range, &pb.RangeRequest{Key: []byte("k"), Serializable: isSerializable})
					require.Equal(t, "new", string(response.Kvs[0].Value))
				}
				list, err := allEndpoints.GetStream(soon(t), "k")
				require.NoError(t, err)
				_, err = clientv3.GetStreamToGetResponse(list)
				require.NoError(t, err)
			}
			require.Equal(t, http.StatusOK, readHTTPStatus(t, sendJSON(t, lost, "maintenance/status", "")))

			relays[lost].Start(t)
			for _, relay := range relays {
				relay.Heal()
			}
			readLocally(t, held, "new")
		})
	}
}

func TestMemberWithWrongPeerCertServesHTTP2ButNotGRPC(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	peerCA := NewAuthority(t)
	clientCA := NewAuthority(t)
	peer := peerCA.Sign(t, "peer")
	cert := clientCA.Sign(t, "member")
	cluster := PrepareCluster(t, threeEtched, "--peer-cert-file="+peer.CertFile, "--peer-key-file="+peer.KeyFile,
		"--peer-trusted-ca-file="+peerCA.File, "--cert-file="+cert.CertFile, "--key-file="+cert.KeyFile, "--trusted-ca-file="+clientCA.File,
		"--listen-client-urls=https://<client>", "--advertise-client-urls=https://<client>")
	for _, s := range cluster.Members {
		s.Secured = &ClientTLS{Authority: clientCA, Own: cert}
	}
	cluster.Begin(t)
	lost := cluster.Members[2]
	for _, s := range cluster.Members {
		mustCall(t, soon(t), pb.NewKVClient(s.Dial(t)).Range, &pb.RangeRequest{Key: []byte("k")})
	}
	lost.Stop(t)
	wrong := NewAuthority(t).Sign(t, "peer")
	lost.Launch(t, "--peer-cert-file="+wrong.CertFile, "--peer-key-file="+wrong.KeyFile)

	// curl and Prometheus send their request without waiting for the handshake.
	transport := &http.Transport{TLSClientConfig: clientCA.Trusting(t, cert), ForceAttemptHTTP2: true}
	defer transport.CloseIdleConnections()
	awaitLine(t, lost, hiddenLine)
	response, err := (&http.Client{Transport: transport, Timeout: Deadline}).Get(lost.URL() + "/metrics")
	require.NoError(t, err)
	defer response.Body.Close()
	metrics, err := io.ReadAll(response.Body)
	require.NoError(t, err)
	require.Equal(t, 2, response.ProtoMajor)
	require.Contains(t, string(metrics), `reason="unpublished"`)
	heldConnection(t, lost)
}

func TestMembersServeLocalReadsWhenAllPeerCertsExpired(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	peerCA := NewAuthority(t)
	members := StartCluster(t, threeEtched, peerCertificate(t, peerCA)...).Members
	put(t, client(t, members[0]), "k", "old")
	for _, s := range members {
		get(t, client(t, s), "k", "old")
	}
	for _, s := range members {
		s.Stop(t)
	}
	expired := peerCA.SignChanged(t, func(c *x509.Certificate) { c.NotAfter = time.Now().Add(-time.Minute) })
	for _, s := range members {
		s.Launch(t, "--peer-cert-file="+expired.CertFile, "--peer-key-file="+expired.KeyFile)
	}
	for _, s := range members {
		readLocally(t, s.Dial(t), "old")
	}
}

func TestUnjoinedMemberServesOnlyWhileOthersAreDown(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	// The relays accept connections for the stopped members, as sidecars do.
	members, relays := behindRelays(t, threeEtched, 0)
	survivor := members[2]
	survivorID := id(t, survivor)
	put(t, client(t, survivor), "k", "old")
	put(t, client(t, survivor), "large", strings.Repeat("x", 1<<20))
	for _, s := range members {
		s.Stop(t)
	}
	isolate(relays, survivor, survivorID)
	survivor.Launch(t)
	readLocally(t, survivor.Dial(t), "old")
	require.NotEmpty(t, Database(t, survivor))
	health, err := healthpb.NewHealthClient(survivor.Dial(t)).Check(soon(t), &healthpb.HealthCheckRequest{})
	require.NoError(t, err)
	require.Equal(t, healthpb.HealthCheckResponse_NOT_SERVING, health.Status)

	// The snapshot is larger than the fixed flow control window, so it is still running when the member hides again.
	slow, err := grpc.NewClient(survivor.Client, grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithInitialWindowSize(1<<16))
	require.NoError(t, err)
	defer slow.Close()
	snapshot, err := pb.NewMaintenanceClient(slow).Snapshot(t.Context(), &pb.SnapshotRequest{})
	require.NoError(t, err)
	_, err = snapshot.Recv()
	require.NoError(t, err)

	allEndpoints := ClientOf(t, members...)
	balanced := balancedClient(t, members)
	written := make(chan error, 2)
	go func() {
		_, err := allEndpoints.Put(t.Context(), "counted", "")
		written <- err
	}()
	go func() {
		_, err := balanced.Put(t.Context(), &pb.PutRequest{Key: []byte("counted")}, grpc.WaitForReady(true))
		written <- err
	}()
	Eventually(t, "two writes that wait", func() bool { return hasStarted(survivor, "Put", 2) })
	members[0].Launch(t)
	members[1].Launch(t)
	Within(t, 2*time.Minute, "both responses", func() bool { return len(written) == 2 })
	require.NoError(t, <-written)
	require.NoError(t, <-written)
	counted, err := allEndpoints.Get(soon(t), "counted")
	require.NoError(t, err)
	require.EqualValues(t, 2, counted.Kvs[0].Version)

	held := heldConnection(t, survivor)
	for err == nil {
		_, err = snapshot.Recv()
	}
	require.ErrorIs(t, err, io.EOF, "the snapshot ends normally")
	members[0].Kill()
	members[1].Kill()
	readLocally(t, held, "old")
}

func TestAuthenticatedKeepAliveIsRedirectedByUnjoinedMember(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	healthy, lost := cutOffWithUsers(t)
	lost.Stop(t)
	lost.Launch(t, "--feature-gates=HideUnjoinedMember=false")
	c := rootClient(t, healthy.Client)
	lease, err := c.Grant(soon(t), 600)
	require.NoError(t, err)
	c.SetEndpoints(healthy.Client, lost.Client)
	// A login reaches the member only once the client's connection to it is ready.
	WithinSlowly(t, time.Minute, "a login that the member redirects", func() bool {
		leases := clientv3.NewLease(c)
		defer leases.Close()
		renewals, err := leases.KeepAlive(t.Context(), lease.ID)
		require.NoError(t, err)
		require.NotNil(t, <-renewals, "the client has given its lease up")
		return hasRefused(lost, "Authenticate")
	})
}

func TestUnjoinedMemberServesIfFeatureGateIsOff(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members, relays := behindRelays(t, threeEtched, 0)
	lost := members[2]
	lostID := id(t, lost)
	put(t, client(t, lost), "k", "old")
	lost.Stop(t)
	isolate(relays, lost, lostID)
	put(t, client(t, members[0]), "k", "new")
	lost.Launch(t, "--feature-gates=HideUnjoinedMember=false,RedirectClients=true")
	readLocally(t, lost.Dial(t), "old")
	requireRedirectedWrites(t, ClientOf(t, members...), lost)
}
