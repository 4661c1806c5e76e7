package proxies

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc"
	_ "google.golang.org/grpc/encoding/gzip" // for the client

	. "etched.local/compat-tests/support/harness"
)

// before starts a gRPC proxy before a server.
func before(t *testing.T, server *Server, flags ...string) *Proxy {
	t.Helper()
	return StartProxy(t, server.Kind, "grpc-proxy", append([]string{"--endpoints=" + server.URL()}, flags...)...)
}

// startSettled starts a server and waits for its storage version, which etcd writes after it begins to serve.
func startSettled(t *testing.T, kind Kind) *Server {
	t.Helper()
	server := Start(t, kind)
	maintenance := pb.NewMaintenanceClient(server.Dial(t))
	Eventually(t, "the storage version", func() bool {
		answer, err := maintenance.Status(soon(t), &pb.StatusRequest{})
		return err == nil && answer.StorageVersion == "3.7.0"
	})
	return server
}

func get(t *testing.T, address, path string) (int, string) {
	t.Helper()
	return HTTPGet(t, "http://"+address+path)
}

func put(t *testing.T, client *clientv3.Client, key, value string) int64 {
	t.Helper()
	answer, err := client.Put(soon(t), key, value)
	if err != nil {
		t.Fatal(err)
	}
	return answer.Header.Revision
}

func TestAGRPCProxyIsRefusedInTheWordsOfEtcd(t *testing.T) {
	refusedAlike(t,
		"grpc-proxy",
		"grpc-proxy start --help",
		"grpc-proxy start --nope",
		"grpc-proxy start --resolver-ttl=x",
		"grpc-proxy start --max-concurrent-streams=-1",
		"grpc-proxy start --resolver-ttl=3",
		"grpc-proxy start --resolver-prefix=p",
		"grpc-proxy start --resolver-prefix=p --resolver-ttl=-1",
		"grpc-proxy start --resolver-prefix=p --resolver-ttl=1 --advertise-client-url=",
		"grpc-proxy start --auto-tls --self-signed-cert-validity=0",
		"grpc-proxy start --tls-min-version=x",
		"grpc-proxy start --tls-max-version=TLS1.1",
		"grpc-proxy start --tls-min-version=TLS1.3 --tls-max-version=TLS1.2",
		"grpc-proxy start --tls-min-version=TLS1.3 --listen-cipher-suites=x",
		"grpc-proxy start --listen-addr=<client> --discovery-srv=none.test",
		"grpc-proxy start --listen-addr=<client> --cert=/nope/a",
		"grpc-proxy start --listen-addr=<client> --endpoints=",
	)
}

// Not on etcd: its proxy has a cache.
func TestAProxyWithoutACacheRefusesItsFlag(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	run := Refused(t, Etched, nil, "grpc-proxy", "start", "--listen-addr=<client>", "--endpoints=<peer>", "--experimental-leasing-prefix=p")
	if run.Code != 1 || !strings.Contains(run.Output, "--experimental-leasing-prefix is not supported by etched") {
		t.Error(run)
	}
}

func TestACompressedCallGoesThroughAProxy(t *testing.T) {
	each(t, func(t *testing.T, kind Kind) {
		proxy := before(t, Start(t, kind))
		client := NewClient(t, clientv3.Config{Endpoints: []string{proxy.Address},
			DialOptions: []grpc.DialOption{grpc.WithDefaultCallOptions(grpc.UseCompressor("gzip"))}})
		defer client.Close()
		events := client.Watch(t.Context(), "k")
		put(t, client, "k", strings.Repeat("v", 10_000))
		if got, err := client.Get(soon(t), "k"); err != nil || len(got.Kvs[0].Value) != 10_000 {
			t.Errorf("%v, %v", got, err)
		}
		if answer := <-events; len(answer.Events) != 1 {
			t.Error(answer)
		}
	})
}

// A server with --client-cert-auth would take each client for the user that the certificate names.
func TestACertificateForAUserIsRefusedInTheWordsOfEtcd(t *testing.T) {
	authority := NewAuthority(t)
	root := authority.Sign(t, "root")
	say := func(kind Kind) string {
		return said(Refused(t, kind, nil, "grpc-proxy", "start", "--listen-addr=<client>", "--endpoints=<peer>",
			"--cert="+root.CertFile, "--key="+root.KeyFile, "--cacert="+authority.File))
	}
	if etcd, etched := say(Etcd), say(Etched); etcd != etched || !strings.Contains(etcd, "(root)") {
		t.Errorf("etcd says %s\netched says %s", etcd, etched)
	}
}

func TestCallsGoThroughAProxy(t *testing.T) {
	each(t, func(t *testing.T, kind Kind) {
		proxy := before(t, Start(t, kind))
		client := connect(t, proxy.Address)
		put(t, client, "k", "v")
		got, err := client.Get(soon(t), "k")
		if err != nil || len(got.Kvs) != 1 || string(got.Kvs[0].Value) != "v" {
			t.Fatalf("%v, %v", got, err)
		}
		session, err := concurrency.NewSession(client, concurrency.WithTTL(60))
		if err != nil {
			t.Fatal(err)
		}
		if err := concurrency.NewMutex(session, "/lock").Lock(soon(t)); err != nil {
			t.Fatal(err)
		}
		_, err = client.Put(soon(t), "large", strings.Repeat("x", 1600<<10))
		if text := fmt.Sprint(err); !strings.Contains(text, "trying to send message larger than max (") {
			t.Errorf("a message that is too large: %v", err)
		}
		members, err := client.MemberList(soon(t))
		if err != nil || len(members.Members) != 1 || members.Members[0].ClientURLs[0] != proxy.Address {
			t.Errorf("%v, %v", members, err)
		}
		snapshot, err := client.Snapshot(soon(t))
		if err != nil {
			t.Fatal(err)
		}
		defer snapshot.Close()
		if bytes, err := io.Copy(io.Discard, snapshot); err != nil || bytes == 0 {
			t.Errorf("a snapshot of %d bytes: %v", bytes, err)
		}
	})
}

func TestAProxyHasHealthAndMetrics(t *testing.T) {
	each(t, func(t *testing.T, kind Kind) {
		// /health gives its read one second. The syncs of a first start can take longer.
		server, metrics := startSettled(t, kind), FreePort(t)
		proxy := before(t, server, "--metrics-addr=http://"+metrics, "--advertise-client-url=")
		for _, address := range []string{proxy.Address, metrics} {
			if code, body := get(t, address, "/health"); code != 200 || body != `{"health":"true","reason":""}` {
				t.Errorf("/health: %d %q", code, body)
			}
			want := `{"health":"false","reason":"no connection to proxy"}` + "\n"
			if code, body := get(t, address, "/proxy/health"); code != 503 || body != want {
				t.Errorf("/proxy/health: %d %q", code, body)
			}
			if _, body := get(t, address, "/metrics"); !strings.Contains(body, "\netcd_server_has_leader 1\n") {
				t.Error("/metrics is not that of the server")
			}
			if _, body := get(t, address, "/proxy/metrics"); !strings.Contains(body, "\netcd_grpc_proxy_watchers_coalescing_total 0\n") {
				t.Error("/proxy/metrics is not that of the proxy")
			}
			if code, _ := get(t, address, "/nope"); code != 404 {
				t.Errorf("another path: %d", code)
			}
		}
		server.Kill()
		want := `{"health":"false","reason":"GET ERROR:context deadline exceeded"}` + "\n"
		// The first request may still use the connection that is about to end.
		Eventually(t, "/health says that there is no server", func() bool {
			code, body := get(t, proxy.Address, "/health")
			return code == 503 && body == want
		})
	})
}

func TestANamespaceHoldsAllKeys(t *testing.T) {
	each(t, func(t *testing.T, kind Kind) {
		server := Start(t, kind)
		proxy := before(t, server, "--namespace=n/")
		inside, outside := connect(t, proxy.Address), connect(t, server.Client)
		put(t, outside, "other", "v")
		events := inside.Watch(t.Context(), "", clientv3.WithPrefix())
		put(t, inside, "a", "1")
		all, err := inside.Get(soon(t), "\x00", clientv3.WithFromKey())
		if err != nil || len(all.Kvs) != 1 || string(all.Kvs[0].Key) != "a" {
			t.Fatalf("%v, %v", all, err)
		}
		if got, err := outside.Get(soon(t), "n/a"); err != nil || len(got.Kvs) != 1 {
			t.Fatalf("%v, %v", got, err)
		}
		txn := inside.Txn(soon(t)).If(clientv3.Compare(clientv3.Version("a"), "=", 1))
		answer, err := txn.Then(clientv3.OpDelete("a", clientv3.WithPrevKV())).Commit()
		if err != nil || !answer.Succeeded || string(answer.Responses[0].GetResponseDeleteRange().PrevKvs[0].Key) != "a" {
			t.Fatalf("%v, %v", answer, err)
		}
		var seen []string
		for len(seen) < 2 {
			for _, event := range (<-events).Events {
				seen = append(seen, event.Type.String()+" "+string(event.Kv.Key))
			}
		}
		if !slices.Equal(seen, []string{"PUT a", "DELETE a"}) {
			t.Errorf("events: %v", seen)
		}
		lease, err := inside.Grant(soon(t), 600)
		require.NoError(t, err)
		request := &v3lockpb.LockRequest{Name: []byte("job"), Lease: int64(lease.ID)}
		lock, err := v3lockpb.NewLockClient(inside.ActiveConnection()).Lock(soon(t), request)
		require.NoError(t, err)
		// etcd's proxy leaves the lock outside the namespace.
		held, err := outside.Get(soon(t), map[Kind]string{Etched: "n/"}[kind]+string(lock.Key))
		require.NoError(t, err)
		require.Len(t, held.Kvs, 1)
		if kind == Etched {
			Eventually(t, "a warning about etcd's proxy", func() bool { return strings.Contains(proxy.Log(), "two holders") })
		}
	})
}

func TestTheRightsOfAUserGoThroughAProxy(t *testing.T) {
	each(t, func(t *testing.T, kind Kind) {
		server := Start(t, kind)
		root := connect(t, server.Client)
		ctx := soon(t)
		for _, step := range []func() error{
			func() error { _, err := root.RoleAdd(ctx, "r"); return err },
			func() error {
				_, err := root.RoleGrantPermission(ctx, "r", "a", "b", clientv3.PermissionType(clientv3.PermReadWrite))
				return err
			},
			func() error { _, err := root.UserAdd(ctx, "u", "p"); return err },
			func() error { _, err := root.UserGrantRole(ctx, "u", "r"); return err },
			func() error { _, err := root.UserAdd(ctx, "root", "p"); return err },
			func() error { _, err := root.UserGrantRole(ctx, "root", "root"); return err },
			func() error { _, err := root.AuthEnable(ctx); return err },
		} {
			if err := step(); err != nil {
				t.Fatal(err)
			}
		}
		proxy := before(t, server)
		user := ClientAs(t, "u", "p", proxy.Address)
		put(t, user, "a", "v")
		if _, err := user.Put(soon(t), "c", "v"); err != rpctypes.ErrPermissionDenied {
			t.Errorf("a key without rights: %v", err)
		}
		for range 3 {
			answer := <-user.Watch(soon(t), "c")
			if !answer.Canceled {
				t.Errorf("a watch without rights: %v", answer)
			}
		}
		events := user.Watch(soon(t), "a")
		put(t, user, "a", "w")
		if answer := <-events; len(answer.Events) != 1 {
			t.Errorf("a watch with rights: %v", answer)
		}
	})
}

func TestProxiesFindEachOtherByThePrefix(t *testing.T) {
	each(t, func(t *testing.T, kind Kind) {
		server := Start(t, kind)
		var proxies []*Proxy
		for range 2 {
			proxies = append(proxies, before(t, server, "--resolver-prefix=proxies", "--resolver-ttl=2"))
		}
		one, both := proxies[0].Address, []string{proxies[0].Address, proxies[1].Address}
		slices.Sort(both)
		client := connect(t, proxies[0].Address)
		urls := func() string {
			answer, err := client.MemberList(soon(t))
			if err != nil {
				t.Fatal(err)
			}
			var urls []string
			for _, member := range answer.Members {
				urls = append(urls, member.ClientURLs...)
			}
			slices.Sort(urls)
			return strings.Join(urls, " ")
		}
		Eventually(t, "both are listed", func() bool { return urls() == strings.Join(both, " ") })
		proxies[1].Stop()
		Eventually(t, "the other one is gone", func() bool { return urls() == one })
	})
}

// Not on etcd: its proxy sends the calls round and round until their time is over.
func TestALoopOfProxiesIsReported(t *testing.T) {
	t.Parallel()
	if Binary(string(Etched)) == Binary(string(Etcd)) {
		t.Skip("real etcd")
	}
	one := FreePort(t)
	two := StartProxy(t, Etched, "grpc-proxy", "--endpoints="+one)
	StartProxyAt(t, one, Etched, "grpc-proxy", "--endpoints="+two.Address)
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
	defer cancel()
	_, err := connect(t, two.Address).Get(ctx, "k")
	const text = "lead back to the proxy itself"
	if !strings.Contains(fmt.Sprint(err), text) {
		t.Error(err)
	}
	renewals, err := pb.NewLeaseClient(DialAddress(t, two.Address)).LeaseKeepAlive(ctx)
	if err != nil {
		t.Fatal(err)
	}
	if err := renewals.Send(&pb.LeaseKeepAliveRequest{ID: 1}); err != nil {
		t.Fatal(err)
	}
	if _, err := renewals.Recv(); !strings.Contains(fmt.Sprint(err), text) {
		t.Errorf("a renewal: %v", err)
	}
	if code, _ := get(t, two.Address, "/metrics"); code != 500 {
		t.Errorf("/metrics: %d", code)
	}
}
