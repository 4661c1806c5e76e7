package clusters

import (
	"context"
	"crypto/tls"
	"io"
	"net"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etched.local/compat-tests/proxies"
	. "etched.local/compat-tests/support/harness"
)

// comparedKinds adds etcd for a benchmark, and the release in ETCHED_OLD_BIN if that is set too.
func comparedKinds() []Kind {
	switch {
	case os.Getenv("ETCHED_TLS_BENCH") == "":
		return []Kind{Etched}
	case os.Getenv("ETCHED_OLD_BIN") == "":
		return []Kind{Etched, Etcd}
	}
	return []Kind{Etched, Etcd, "etched_old"}
}

// connectAndRequest completes a handshake, and waits for the first byte of an HTTP response.
func connectAndRequest(address string, config *tls.Config) (net.Conn, error) {
	connection, err := tls.DialWithDialer(&net.Dialer{Timeout: Deadline}, "tcp", address, config)
	if err != nil {
		return nil, err
	}
	_ = connection.NetConn().(*net.TCPConn).SetLinger(0)
	_ = connection.SetDeadline(time.Now().Add(Deadline))
	_, _ = io.WriteString(connection, "GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n")
	if _, err = connection.Read(make([]byte, 1)); err != nil {
		connection.Close()
	}
	return connection, err
}

func TestIncomingHandshakesRunOnTheirOwnThreads(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	c := startMutualCluster(t, Etched)
	s := c.Members[0]
	callers := refusedCallers(t)
	servingTime := func() time.Duration { return threadTime(s, "peers") + threadTime(s, "network") }
	for _, address := range []string{s.Client, c.metrics[s], s.Peer} {
		servingBefore := servingTime()
		workersBefore := threadTime(s, "handshakes")
		Eventually(t, "the workers have used half a second", func() bool {
			for _, caller := range callers {
				caller.callOnce(t.Context(), address, func() {})
			}
			return threadTime(s, "handshakes")-workersBefore >= 500*time.Millisecond
		})
		require.Less(t, servingTime()-servingBefore, 250*time.Millisecond)
	}
	Eventually(t, "the limit is logged", func() bool {
		return strings.Contains(s.Log(), "the chain has 9001 certificates, and the limit is 128")
	})
}

//test:timed
func TestRefusedAndSilentTLSClientsDoNotDisturbCluster(t *testing.T) {
	for _, caller := range append(refusedCallers(t), silentCallers(t)...) {
		for _, port := range []string{"peer", "client", "metrics", "proxy"} {
			for _, kind := range comparedKinds() {
				t.Run(caller.name+"/"+port+"/"+string(kind), func(t *testing.T) { floodLeader(t, kind, port, caller) })
			}
		}
	}
}

func floodLeader(t *testing.T, kind Kind, port string, caller untrustedCaller) {
	c := startMutualCluster(t, kind, kind, kind)
	status := func(s *Server) *pb.StatusResponse {
		response, err := pb.NewMaintenanceClient(s.Dial(t)).Status(soon(t), &pb.StatusRequest{})
		require.NoError(t, err)
		return response
	}
	before := status(c.Members[0])
	position := slices.IndexFunc(c.Members, func(s *Server) bool { return status(s).Header.MemberId == before.Leader })
	target := c.Members[position]
	follower := c.Members[(position+1)%3]
	entry := target
	if port == "proxy" {
		flags := append(c.secured.Flags(), "--endpoints="+target.URL(), "--cert-file="+c.secured.Own.CertFile,
			"--key-file="+c.secured.Own.KeyFile, "--trusted-ca-file="+c.secured.Authority.File)
		entry = &Server{Client: proxies.StartProxy(t, kind, "grpc-proxy", flags...).Address, Secured: c.secured}
	}
	address := map[string]string{"peer": target.Peer, "metrics": c.metrics[target], "client": entry.Client, "proxy": entry.Client}[port]
	finish := writeUnderLease(t, entry)
	follower.Kill()

	caller.flood(t, address)
	start := time.Now()
	connection, err := connectAndRequest(address, c.secured.Authority.Trusting(t, c.secured.Own))
	require.NoError(t, err, "a new client")
	connection.Close()
	connected := time.Since(start)
	follower.Restart(t)
	rejoined := time.Since(start) - connected
	p99 := finish()
	t.Logf("p99 %.1f ms, new connection %d ms, follower back in %d ms", p99.Seconds()*1000, connected.Milliseconds(), rejoined.Milliseconds())
	require.Equal(t, before.RaftTerm, status(follower).RaftTerm)
	require.Less(t, connected+rejoined, 9*time.Second, "nothing waits for the strangers' handshake timeout")
}

// writeUnderLease renews a lease and writes with it every 10 ms. The result waits until that has gone on for twice the
// lease's TTL, and returns the p99 of the writes.
func writeUnderLease(t *testing.T, s *Server) (finish func() time.Duration) {
	const ttl = 2
	ctx, cancel := context.WithTimeout(t.Context(), floodLimit)
	t.Cleanup(cancel)
	connection := s.Dial(t)
	lease, err := pb.NewLeaseClient(connection).LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: ttl})
	require.NoError(t, err)
	renewals, err := pb.NewLeaseClient(connection).LeaseKeepAlive(ctx)
	require.NoError(t, err)
	var latencies []time.Duration
	var canStop atomic.Bool
	var writer sync.WaitGroup
	writer.Go(func() {
		ticks := time.Tick(10 * time.Millisecond)
		for end := time.Now().Add(2 * ttl * time.Second); err == nil && (!canStop.Load() || time.Now().Before(end)); <-ticks {
			_ = renewals.Send(&pb.LeaseKeepAliveRequest{ID: lease.ID})
			start := time.Now()
			_, err = pb.NewKVClient(connection).Put(ctx, &pb.PutRequest{Key: []byte("key"), Lease: lease.ID})
			latencies = append(latencies, time.Since(start))
		}
	})
	go func() {
		for renewals.RecvMsg(new(pb.LeaseKeepAliveResponse)) == nil {
		}
	}()
	return func() time.Duration {
		canStop.Store(true)
		writer.Wait()
		require.NoError(t, err, "a write with the lease")
		slices.Sort(latencies)
		return latencies[len(latencies)*99/100]
	}
}

func TestCostOfRefusedHandshakes(t *testing.T) {
	Needs(t, "$ETCHED_TLS_BENCH")
	for _, kind := range comparedKinds() {
		s := startMutualCluster(t, kind).Members[0]
		for _, caller := range refusedCallers(t) {
			before := threadTime(s, "")
			var calls time.Duration
			for start := time.Now(); time.Since(start) < 2*time.Second; calls++ {
				caller.callOnce(t.Context(), s.Peer, func() {})
			}
			t.Logf("%s, %s: %v of CPU", caller.name, kind, (threadTime(s, "")-before)/calls)
		}
		s.Kill()
	}
}

func TestCostOfSimultaneousReconnects(t *testing.T) {
	Needs(t, "$ETCHED_TLS_BENCH")
	const clients, rounds = 5000, 5
	elapsed := map[Kind][]time.Duration{}
	cpu := map[Kind][]time.Duration{}
	for _, kind := range slices.Repeat(comparedKinds(), rounds) {
		t.Run(string(kind), func(t *testing.T) {
			c := startMutualCluster(t, kind)
			s := c.Members[0]
			config := c.secured.Authority.Trusting(t, c.secured.Own)
			// etched rereads files on each handshake while they are too new for their timestamps to be reliable.
			<-time.After(3 * time.Second)
			before := threadTime(s, "")
			start := time.Now()
			var wg sync.WaitGroup
			for range clients {
				wg.Go(func() {
					for range 5 {
						if connection, err := connectAndRequest(s.Client, config); err == nil {
							t.Cleanup(func() { connection.Close() })
							return
						}
					}
					t.Error("a client cannot connect")
				})
			}
			wg.Wait()
			elapsed[kind] = append(elapsed[kind], time.Since(start).Round(time.Millisecond))
			cpu[kind] = append(cpu[kind], (threadTime(s, "")-before)/clients)
		})
	}
	for _, kind := range comparedKinds() {
		t.Logf("%s: %v; CPU per client: %v", kind, slices.Sorted(slices.Values(elapsed[kind])), slices.Sorted(slices.Values(cpu[kind])))
	}
}
