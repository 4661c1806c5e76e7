package clusters

import (
	"encoding/json"
	"fmt"
	"net"
	"os/exec"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/dns/dnsmessage"

	. "etched.local/compat-tests/support/harness"
)

// record lists the port of an address under the name of a member in the domain.
func record(t *testing.T, s *Server, domain, address string) dnsmessage.SRVResource {
	t.Helper()
	_, text, err := net.SplitHostPort(address)
	require.NoError(t, err)
	port, err := strconv.ParseUint(text, 10, 16)
	require.NoError(t, err)
	target := dnsmessage.MustNewName(s.Name() + "." + domain + ".")
	return dnsmessage.SRVResource{Port: uint16(port), Target: target}
}

// list writes the SRV records of these members.
func list(t *testing.T, names *Names, domain string, members []*Server) {
	t.Helper()
	var peers, clients []dnsmessage.SRVResource
	for _, s := range members {
		peers = append(peers, record(t, s, domain, s.Peer))
		clients = append(clients, record(t, s, domain, s.Client))
	}
	names.Service("_etcd-server._tcp."+domain, peers...)
	names.Service("_etcd-client._tcp."+domain, clients...)
}

// hosts gives the names of these members addresses.
func hosts(names *Names, domain string, members []*Server) {
	for _, s := range members {
		names.Host(s.Name() + "." + domain)
	}
}

func TestMembersFindEachOtherByDNSAndOneIsReplaced(t *testing.T) {
	t.Parallel()
	WithNames(t, func(names *Names) {
		each(t, func(t *testing.T, kinds []Kind) {
			domain := strings.ReplaceAll(strings.Trim(fmt.Sprint(kinds), "[]"), " ", "-") + ".test"
			cluster := PrepareCluster(t, kinds, "--discovery-srv="+domain)
			members := cluster.Members
			list(t, names, domain, members)
			hosts(names, domain, members)
			Find(t, members)
			for number, s := range members {
				put(t, client(t, s), fmt.Sprint("k", number), "v")
			}
			sameHash(t, members)

			ctl := exec.Command(Binary("etcdctl"), "--discovery-srv="+domain, "get", "k0", "--print-value-only")
			read, err := ctl.CombinedOutput()
			if err != nil || !strings.HasSuffix(string(read), "v\n") {
				t.Errorf("etcdctl: %v\n%s", err, read)
			}

			lost, c := members[2], client(t, members[0])
			lostID := id(t, lost)
			lost.Stop(t)
			Within(t, 20*time.Second, "the removal", func() bool {
				_, err := c.MemberRemove(soon(t), lostID)
				return err == nil
			})
			next := cluster.Prepare(t, kinds[2])
			Within(t, 20*time.Second, "the addition", func() bool {
				_, err := c.MemberAdd(soon(t), []string{next.PeerURL()})
				return err == nil
			})
			// The lost member keeps its record, but its name has no address any more.
			list(t, names, domain, append(members, next))
			hosts(names, domain, []*Server{next})
			names.Forget(lost.Name() + "." + domain)
			sameMembers(t, members[:2])
			Find(t, []*Server{next}, "--initial-cluster-state=existing")
			put(t, client(t, next), "k", "w")
			now := []*Server{members[0], members[1], next}
			sameHash(t, now)

			// A member with data does not need the records.
			names.Service("_etcd-server._tcp." + domain)
			next.Stop(t)
			next.Restart(t)
			sameHash(t, now)
		})
	})
}

func TestMembersFindEachOtherByASlowNameServer(t *testing.T) {
	t.Parallel()
	WithNames(t, func(names *Names) {
		for _, kind := range []Kind{Etcd, Etched} {
			t.Run(string(kind), func(t *testing.T) {
				domain := string(kind) + ".test"
				flags := []string{"--discovery-srv=" + domain, "--discovery-srv-name=blue"}
				members := PrepareCluster(t, []Kind{kind, kind, kind}, flags...).Members
				var records []dnsmessage.SRVResource
				for _, s := range members {
					records = append(records, record(t, s, domain, s.Peer))
				}
				names.Service("_etcd-server-blue._tcp."+domain, records...)
				hosts(names, domain, members)
				names.Delay(700 * time.Millisecond)
				Find(t, members)
				names.Delay(0)
				put(t, client(t, members[0]), "k", "v")
				sameHash(t, members)
			})
		}
	})
}

// failingNameServer answers each question with this code.
func failingNameServer(t *testing.T, address string, code dnsmessage.RCode) {
	t.Helper()
	socket, err := net.ListenPacket("udp4", address+":53")
	require.NoError(t, err)
	t.Cleanup(func() { socket.Close() })
	go func() {
		packet := make([]byte, 1500)
		for {
			length, from, err := socket.ReadFrom(packet)
			if err != nil {
				return
			}
			// These flags make the question a response of a recursive server.
			packet[2], packet[3] = 0x81, 0x80|byte(code)
			_, _ = socket.WriteTo(packet[:length], from)
		}
	}()
}

func TestNameServersAreAskedInTheirOrder(t *testing.T) {
	t.Parallel()
	WithNames(t, func(names *Names) {
		const domain = "order.test"
		failingNameServer(t, "127.0.0.2", dnsmessage.RCodeRefused)
		failingNameServer(t, "127.0.0.3", dnsmessage.RCodeNameError)
		silent, err := net.ListenPacket("udp4", "127.0.0.4:53")
		require.NoError(t, err)
		defer silent.Close()
		names.Delay(20 * time.Millisecond)
		const three = "nameserver 127.0.0.2\nnameserver 127.0.0.1\nnameserver 127.0.0.3\noptions timeout:30\n"
		for _, kind := range []Kind{Etcd, Etched} {
			finds := func(what, given, settings string) {
				t.Run(string(kind)+"/"+what, func(t *testing.T) {
					ReplaceFile(t, fileWith(t, settings), "/etc/resolv.conf")
					members := PrepareCluster(t, []Kind{kind}, "--discovery-srv="+given).Members
					list(t, names, domain, members)
					hosts(names, domain, members)
					Find(t, members)
				})
			}
			finds("faster failures", domain, three)
			finds("search list", "order", three+"search other.test test\n")
			finds("silence", domain, "nameserver 127.0.0.4\nnameserver 127.0.0.1\noptions timeout:1 attempts:5\n")
			finds("no settings", domain, "")
			t.Run(string(kind)+"/reverse names", func(t *testing.T) {
				ReplaceFile(t, fileWith(t, three), "/etc/resolv.conf")
				ReplaceFile(t, fileWith(t, ""), "/etc/hosts")
				names.Host("m." + domain)
				names.Reverse("other.test", "m."+domain)
				ca := NewAuthority(t)
				flags := withPeerTLS(ca.SignChanged(t, onlyFor("*."+domain)), ca.File)
				startNamed(t, "m."+domain, PrepareCluster(t, []Kind{kind, kind}, flags...).Members)
			})
		}
	})
}

// etcd leaves out members without an address. Then each member can form a cluster of its own.
func TestAMemberDoesNotStartAloneWhileTheOthersHaveNoAddress(t *testing.T) {
	t.Parallel()
	WithNames(t, func(names *Names) {
		const domain = "half.test"
		members := PrepareCluster(t, []Kind{Etched, Etched, Etched}, "--discovery-srv="+domain).Members
		if members[0].Real() {
			t.Skip("etcd starts alone")
		}
		list(t, names, domain, members)
		hosts(names, domain, members[:1])
		members[0].Launch(t)
		Within(t, 20*time.Second, "its search", func() bool {
			return names.Asked(members[2].Name() + "." + domain)
		})
		hosts(names, domain, members)
		Find(t, members[1:])
		put(t, client(t, members[0]), "k", "v")
		sameHash(t, members)
	})
}

var sourcePort = regexp.MustCompile(`read udp \S+->\S+: (read: )?`)

func TestADomainThatDoesNotListTheMemberIsRefusedInTheWordsOfEtcd(t *testing.T) {
	t.Parallel()
	WithNames(t, func(names *Names) {
		const domain = "wrong.test"
		other := dnsmessage.SRVResource{Port: 1, Target: dnsmessage.MustNewName("other.wrong.test.")}
		names.Host("other." + domain)
		names.Host("m0." + domain)
		for _, wrong := range []struct {
			name  string
			write func(t *testing.T, s *Server)
		}{
			{"no records", func(*testing.T, *Server) {}},
			{"other members only", func(*testing.T, *Server) { names.Service("_etcd-server._tcp."+domain, other) }},
			{"port 0", func(t *testing.T, s *Server) {
				names.Service("_etcd-server._tcp."+domain, record(t, s, domain, "127.0.0.1:0"))
			}},
			{"another scheme", func(t *testing.T, s *Server) {
				names.Service("_etcd-server._tcp." + domain)
				names.Service("_etcd-server-ssl._tcp."+domain, record(t, s, domain, s.Peer))
			}},
			{"no answer", func(*testing.T, *Server) { names.Delay(time.Hour) }},
		} {
			t.Run(wrong.name, func(t *testing.T) {
				said := map[Kind]string{}
				for _, kind := range []Kind{Etcd, Etched} {
					s := PrepareCluster(t, []Kind{kind}, "--discovery-srv="+domain).Members[0]
					wrong.write(t, s)
					said[kind] = fatal(t, strings.ReplaceAll(s.Refused(t), s.Peer[strings.LastIndex(s.Peer, ":"):], ":<peer>"))
				}
				t.Log(said[Etcd])
				if said[Etcd] != said[Etched] {
					t.Errorf("DIFFERENCE\n    etcd   %s\n    etched %s", said[Etcd], said[Etched])
				}
			})
		}
	})
}

// fatal is the error in the last line of a log, without the ports that the system chose.
func fatal(t *testing.T, log string) string {
	t.Helper()
	for _, line := range strings.Split(log, "\n") {
		var said struct{ Msg, Error string }
		if json.Unmarshal([]byte(line), &said) == nil && said.Msg == "discovery failed" {
			return sourcePort.ReplaceAllString(said.Error, "")
		}
	}
	t.Fatalf("no refusal\n%s", log)
	return ""
}

// Without a CA file for peers, the CAs of the system count, and certificates must be for the domain.
func TestCertificatesOfPeersAreForTheDomainThatListsThem(t *testing.T) {
	t.Parallel()
	WithNames(t, func(names *Names) {
		const domain = "secure.test"
		authority := NewAuthority(t)
		peer := authority.Sign(t, "peer", domain)
		names.Host(domain)
		ReplaceFile(t, authority.File, "/etc/ssl/certs/ca-certificates.crt")
		for _, kind := range []Kind{Etcd, Etched} {
			t.Run(string(kind), func(t *testing.T) {
				members := PrepareCluster(t, []Kind{kind, kind, kind}, "--discovery-srv="+domain,
					"--peer-cert-file="+peer.CertFile, "--peer-key-file="+peer.KeyFile).Members
				var records []dnsmessage.SRVResource
				for _, s := range members {
					records = append(records, record(t, s, domain, s.Peer))
				}
				names.Service("_etcd-server-ssl._tcp."+domain, records...)
				hosts(names, domain, members)
				Find(t, members)
				put(t, client(t, members[0]), "k", "v")
				sameHash(t, members)
			})
		}
	})
}
