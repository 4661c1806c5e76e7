package proxies

import (
	"crypto/tls"
	"net"
	"regexp"
	"strconv"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/net/dns/dnsmessage"

	. "etched.local/compat-tests/support/harness"
)

func connectTLS(t *testing.T, endpoint string, config *tls.Config) *clientv3.Client {
	return NewClient(t, clientv3.Config{Endpoints: []string{endpoint}, TLS: config})
}

func TestProxiesFindTheirEndpointsByDNS(t *testing.T) {
	t.Parallel()
	WithNames(t, func(names *Names) {
		authority := NewAuthority(t)
		// A slow name server delays the start, and nothing else.
		names.Delay(100 * time.Millisecond)
		for _, kind := range []Kind{Etcd, Etched} {
			domain := string(kind) + ".test"
			names.Host("a." + domain)
			list := func(service, address string) {
				_, text, _ := net.SplitHostPort(address)
				port, err := strconv.ParseUint(text, 10, 16)
				if err != nil {
					t.Fatal(err)
				}
				target := dnsmessage.MustNewName("a." + domain + ".")
				names.Service(service+"._tcp."+domain, dnsmessage.SRVResource{Port: uint16(port), Target: target})
			}
			plain, served := Start(t, kind), authority.Sign(t, "server", "a."+domain)
			secured := Start(t, kind, "--listen-client-urls=https://<client>", "--cert-file="+served.CertFile, "--key-file="+served.KeyFile)
			list("_etcd-client", plain.Client)
			list("_etcd-client-blue", plain.Client)
			list("_etcd-client-ssl-green", secured.Client)
			nobody, own := FreePort(t), authority.Sign(t, "")
			for _, command := range []string{"gateway", "grpc-proxy"} {
				start := func(endpoints string, flags ...string) string {
					flags = append(flags, "--discovery-srv="+domain, "--endpoints="+endpoints)
					return StartProxy(t, kind, command, flags...).Address
				}
				t.Run(command+"/"+string(kind), func(t *testing.T) {
					blue := start(nobody, "--discovery-srv-name=blue", "--insecure-discovery")
					put(t, connect(t, blue), "k", "v")
					if command == "gateway" {
						// Without --insecure-discovery, only endpoints with TLS count.
						put(t, connect(t, start(plain.URL())), "k", "v")
						green := start(nobody, "--discovery-srv-name=green", "--trusted-ca-file="+authority.File)
						config := authority.Trusting(t, Pair{})
						config.ServerName = "a." + domain
						put(t, connectTLS(t, green, config), "k", "v")
						return
					}
					green := start(nobody, "--discovery-srv-name=green", "--cacert="+authority.File,
						"--cert="+own.CertFile, "--key="+own.KeyFile)
					put(t, connect(t, green), "k", "v")
				})
			}
		}
	})
}

func TestAProxyFollowsTheMembersOfItsCluster(t *testing.T) {
	each(t, func(t *testing.T, kind Kind) {
		server := Start(t, kind)
		relay := StartRelay(t, server.Client)
		proxy := StartProxy(t, kind, "grpc-proxy", "--endpoints="+relay.Address, "--endpoints-auto-sync-interval=200ms")
		client := connect(t, proxy.Address)
		put(t, client, "k", "v")
		events := client.Watch(t.Context(), "k")
		// Only the second request shows that the first response has passed the relay.
		Eventually(t, "the proxy asks for the members", func() bool {
			return Handled(t, server, "etcdserverpb.Cluster/MemberList")["OK"] > 1
		})
		relay.Close()
		var revision int64
		Eventually(t, "calls go on without the first endpoint", func() bool {
			answer, err := client.Put(soon(t), "k", "w")
			if err == nil {
				revision = answer.Header.Revision
			}
			return err == nil
		})
		for {
			answer := <-events
			if err := answer.Err(); err != nil {
				t.Fatal(err)
			}
			if count := len(answer.Events); count > 0 && answer.Events[count-1].Kv.ModRevision == revision {
				return
			}
		}
	})
}

func TestAProxyLogsTheEndpointsThatItLearns(t *testing.T) {
	each(t, func(t *testing.T, kind Kind) {
		server := Start(t, kind)
		relay := StartRelay(t, server.Client)
		proxy := StartProxy(t, kind, "grpc-proxy", "--endpoints="+relay.Address, "--endpoints-auto-sync-interval=200ms", "--debug")
		for _, message := range []string{"Resolver state updated", "set etcd endpoints by autoSync"} {
			Eventually(t, message, func() bool {
				return regexp.MustCompile(message + ".*" + server.Client).MatchString(proxy.Log())
			})
		}
	})
}

// Pings of gRPC come every 10 s at most.
func TestAProxyLeavesAConnectionWithoutAnswers(t *testing.T) {
	each(t, func(t *testing.T, kind Kind) {
		t.Parallel()
		relay := StartRelay(t, Start(t, kind).Client)
		pings := []string{"--endpoints=" + relay.Address, "--dial-keepalive-time=10s", "--dial-keepalive-timeout=1s"}
		proxy := StartProxy(t, kind, "grpc-proxy", append(pings, "--permit-without-stream")...)
		put(t, connect(t, proxy.Address), "k", "v")
		relay.Mute()
		select {
		case <-relay.CallerLeft:
		case <-time.After(2 * Deadline):
			t.Error("it waits for answers")
		}
	})
}
