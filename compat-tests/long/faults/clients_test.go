package faults

// The kinds of clients, and the four that use Go's library.
//
// A stream stays at its member, so luck would decide whether it meets the fault. Here each stream begins at a chosen
// member: all at the target if the client has one endpoint, and otherwise spread over the members.

import (
	"context"
	"errors"
	"io"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"

	"etched.local/compat-tests/support/harness"
)

// client is what each kind can do.
type client interface {
	put(ctx context.Context, key string) error
	// get returns the revision of the key's last change.
	get(ctx context.Context, key string, serializable bool) (int64, error)
	// watch returns when the application learns that its watch has ended.
	watch(ctx context.Context, key string, revision int64, onEvent func(event)) error
	// lock takes the lock of lockPrefix+name with a new lease.
	lock(ctx context.Context, name string) (lease int64, err error)
	// renew returns the TTL, which is 0 if the lease is gone.
	renew(ctx context.Context, lease int64) (int64, error)
}

// Python's library chooses this prefix.
const lockPrefix = "/locks/"

type event struct{ revision, version int64 }

// kind is a column of the table.
type kind struct {
	name string
	// rounds is how often a second it makes the calls of a round.
	rounds int
	// hasChoice is whether each call can go to another member.
	hasChoice bool
}

const (
	goAll = iota
	goOne
	goBalancer
	goProxy
	python
	gateway
)

var kinds = []kind{
	goAll:      {"Go, all endpoints", 5, true},
	goOne:      {"Go, one endpoint", 1, false},
	goBalancer: {"Go, TCP balancer", 1, false},
	goProxy:    {"Go, gRPC proxy", 2, true},
	python:     {"Python", 1, false},
	gateway:    {"JSON gateway", 1, false},
}

// newGoClient reconnects each second. With the default backoff it would miss the time in which a member starts.
// The client ends with ctx. If it has an account, newGoClient waits for the login.
func newGoClient(ctx context.Context, user account, endpoints ...string) (*clientv3.Client, error) {
	backoffConfig := backoff.DefaultConfig
	backoffConfig.BaseDelay, backoffConfig.MaxDelay = 200*time.Millisecond, time.Second
	return clientv3.New(clientv3.Config{Endpoints: endpoints, Logger: zap.NewNop(), Context: ctx, Username: user.name, Password: user.password,
		DialOptions: []grpc.DialOption{grpc.WithConnectParams(grpc.ConnectParams{Backoff: backoffConfig, MinConnectTimeout: 20 * time.Second})}})
}

// connectAs returns a client that lasts until the end of the test.
func (c *cluster) connectAs(user account, endpoint string) (client *clientv3.Client) {
	c.must("a client connects to "+endpoint, func(attempt context.Context) (err error) {
		lifetime, cancel := context.WithCancel(context.Background())
		c.t.Cleanup(cancel)
		// The deadline of the attempt applies only to the login.
		stop := context.AfterFunc(attempt, cancel)
		client, err = newGoClient(lifetime, user, endpoint)
		if !stop() && err == nil {
			return errors.Join(attempt.Err(), client.Close())
		}
		return err
	})
	c.t.Cleanup(func() { client.Close() })
	return client
}

type goClient struct{ *clientv3.Client }

func (c goClient) put(ctx context.Context, key string) error {
	_, err := c.Put(ctx, key, "")
	return err
}

func (c goClient) get(ctx context.Context, key string, serializable bool) (int64, error) {
	var options []clientv3.OpOption
	if serializable {
		options = append(options, clientv3.WithSerializable())
	}
	response, err := c.Get(ctx, key, options...)
	if err != nil || len(response.Kvs) == 0 {
		return 0, err
	}
	return response.Kvs[0].ModRevision, nil
}

func (c goClient) watch(ctx context.Context, key string, revision int64, onEvent func(event)) error {
	for response := range c.Watch(ctx, key, clientv3.WithRev(revision)) {
		if err := response.Err(); err != nil {
			return err
		}
		for _, e := range response.Events {
			onEvent(event{e.Kv.ModRevision, e.Kv.Version})
		}
	}
	return errors.Join(io.EOF, ctx.Err())
}

func (c goClient) lock(ctx context.Context, name string) (int64, error) {
	session, err := concurrency.NewSession(c.Client, concurrency.WithTTL(leaseTTL), concurrency.WithContext(ctx))
	if err != nil {
		return 0, err
	}
	// The holder renews by single calls, because a session does not tell when it has sent a renewal.
	defer session.Orphan()
	return int64(session.Lease()), concurrency.NewMutex(session, lockPrefix+name).Lock(ctx)
}

func (c goClient) renew(ctx context.Context, lease int64) (int64, error) {
	response, err := c.KeepAliveOnce(ctx, clientv3.LeaseID(lease))
	if err != nil {
		return 0, ignoreError(err, rpctypes.ErrLeaseNotFound)
	}
	return response.TTL, nil
}

type watchFunc func(ctx context.Context, key string, revision int64, onEvent func(event)) error

// watchByNewClient watches as a program does that has just started.
func watchByNewClient(user account, endpoints ...string) watchFunc {
	var turn atomic.Int32
	return func(ctx context.Context, key string, revision int64, onEvent func(event)) error {
		first := int(turn.Add(1)) % len(endpoints)
		c, err := newGoClient(ctx, user, slices.Concat(endpoints[first:], endpoints[:first])...)
		if err != nil {
			return err
		}
		defer c.Close()
		return goClient{c}.watch(ctx, key, revision, onEvent)
	}
}

// startBalancer gives each connection to the next member that accepts it, beginning with `next`. It returns its address.
func startBalancer(c *cluster, next int) string {
	endpoints := c.clientEndpoints()
	var connections atomic.Int32
	return harness.ServeTCP(c.t, func(caller net.Conn) {
		first := next + int(connections.Add(1)) - 1
		for i := range endpoints {
			if server, err := net.DialTimeout("tcp", endpoints[(first+i)%len(endpoints)], callDeadline); err == nil {
				harness.Splice(caller, server)
				return
			}
		}
	})
}

// startProxy starts the gRPC proxy of etched, also in front of etcd. It returns its address.
func startProxy(c *cluster) string {
	address := harness.FreePort(c.t)
	cmd := inOwnSession(harness.Binary(string(harness.Etched)), "grpc-proxy", "start", "--listen-addr="+address,
		"--advertise-client-url="+address, "--endpoints="+strings.Join(c.clientEndpoints(), ","))
	cmd.Dir = c.t.TempDir()
	proxy := harness.Background(c.t, cmd)
	c.t.Cleanup(func() { c.save("proxy.log", proxy.Log().String()) })
	return address
}

// startClients starts all kinds, and returns when each has its watches, leases and lock.
func (w *workload) startClients() {
	c := w.cluster
	interpreter := startPython(c)
	for _, m := range c.others {
		m.filter("tcp dport 2379 tcp flags == syn reject with tcp reset")
	}
	proxy := startProxy(c)
	proxied := w.groups[goProxy].startInGo(watchByNewClient(c.user, proxy), proxy)[0]
	// The proxy opens a shared stream when a second watcher is up to date. That stream must begin at the target too.
	second := proxied.Watch(w.streamCtx, pulseKey)
	for range 2 {
		select {
		case <-second:
		case <-time.After(stepDeadline):
			c.t.Fatal("the second watch through the proxy gets no event")
		}
	}
	for _, m := range c.others {
		m.filter("")
	}
	w.groups[python].start(interpreter.watch, interpreter)
	jsonClient := newGatewayClient(c.t, c.target.ClientURL, c.user)
	w.groups[gateway].start(jsonClient.watch, jsonClient)

	// From here on the variants keep step, so that their leases are equally old at the fault.
	c.lockstep.wait()
	w.groups[goOne].startInGo(watchByNewClient(c.user, c.target.endpoint()), c.target.endpoint())
	w.groups[goBalancer].startInGo(watchByNewClient(c.user, startBalancer(c, 0)), startBalancer(c, 0), startBalancer(c, 1), startBalancer(c, 2))
	clients := w.groups[goAll].startInGo(watchByNewClient(c.user, c.clientEndpoints()...), c.clientEndpoints()...)
	// The library renews after a third of the TTL. These leases are spread over that time.
	for range 3 {
		time.Sleep(leaseTTL * time.Second / 12)
		for _, endpoint := range c.clientEndpoints() {
			client := c.connectAs(c.user, endpoint)
			w.groups[goAll].keepLease(client)
			clients = append(clients, client)
		}
	}
	for _, client := range clients {
		client.SetEndpoints(c.clientEndpoints()...)
	}
	w.hasAllClients.Store(true)
	// The first leases are renewed meanwhile, and not at the moment of the fault.
	time.Sleep(leaseTTL * time.Second / 6)
}

// startInGo starts a client at each of these endpoints.
func (g *group) startInGo(newWatch watchFunc, endpoints ...string) (goClients []*clientv3.Client) {
	var clients []client
	for _, endpoint := range endpoints {
		client := g.cluster.connectAs(g.cluster.user, endpoint)
		g.keepLease(client)
		goClients, clients = append(goClients, client), append(clients, goClient{client})
	}
	g.start(newWatch, clients...)
	return goClients
}
