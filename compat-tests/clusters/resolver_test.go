package clusters

// SRV discovery with unusual settings in resolv.conf, and with name servers that lack a feature.

import (
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/dns/dnsmessage"
	"golang.org/x/sys/unix"

	. "etched.local/compat-tests/support/harness"
)

// nameRelay is a name server that gets its responses from the one on 127.0.0.1.
type nameRelay struct {
	address  string
	udp, tcp bool
	// change may edit the response to a request that came by UDP.
	change func(request, response *dnsmessage.Message)
}

func (r nameRelay) respond(packet []byte, isUDP bool) []byte {
	var request, response dnsmessage.Message
	upstream, err := net.Dial("udp4", "127.0.0.1:53")
	if err != nil {
		return nil
	}
	defer upstream.Close()
	buffer := make([]byte, 1<<16)
	_, _ = upstream.Write(packet)
	length, err := upstream.Read(buffer)
	if err != nil || request.Unpack(packet) != nil || response.Unpack(buffer[:length]) != nil {
		return nil
	}
	if isUDP && r.change != nil {
		r.change(&request, &response)
	}
	packet, _ = response.Pack()
	return packet
}

func (r nameRelay) start(t *testing.T) {
	if r.udp {
		socket, err := net.ListenPacket("udp4", r.address+":53")
		require.NoError(t, err)
		t.Cleanup(func() { socket.Close() })
		go r.serveUDP(socket)
	}
	if r.tcp {
		listener, err := net.Listen("tcp4", r.address+":53")
		require.NoError(t, err)
		t.Cleanup(func() { listener.Close() })
		go r.serveTCP(listener)
	}
}

func (r nameRelay) serveUDP(socket net.PacketConn) {
	for packet := make([]byte, 1500); ; {
		length, from, err := socket.ReadFrom(packet)
		if err != nil {
			return
		}
		_, _ = socket.WriteTo(r.respond(packet[:length], true), from)
	}
}

func (r nameRelay) serveTCP(listener net.Listener) {
	for {
		conn, err := listener.Accept()
		if err != nil {
			return
		}
		var length uint16
		if binary.Read(conn, binary.BigEndian, &length) == nil {
			request, _ := io.ReadAll(io.LimitReader(conn, int64(length)))
			response := r.respond(request, false)
			_, _ = conn.Write(append(binary.BigEndian.AppendUint16(nil, uint16(len(response))), response...))
		}
		conn.Close()
	}
}

func truncate(_, response *dnsmessage.Message) {
	response.Truncated = true
	response.Answers = nil
}

func TestSRVDiscoveryMatchesGoResolver(t *testing.T) {
	t.Parallel()
	WithNames(t, func(names *Names) {
		for _, relay := range []nameRelay{
			{address: "127.0.0.2", udp: true, change: func(_, response *dnsmessage.Message) {
				response.Header = dnsmessage.Header{ID: response.ID, Response: true}
				response.Answers = nil
			}},
			{address: "127.0.0.3", tcp: true},
			{address: "127.0.0.4", udp: true, tcp: true, change: truncate},
			{address: "127.0.0.5", udp: true, change: func(request, response *dnsmessage.Message) {
				if len(request.Additionals) == 0 || request.Additionals[0].Header.Class < 1232 {
					truncate(request, response)
				}
			}},
			{address: "127.0.0.6", udp: true, change: func(request, response *dnsmessage.Message) {
				if len(request.Additionals) > 0 {
					*response = dnsmessage.Message{Header: dnsmessage.Header{ID: request.ID, Response: true, RCode: dnsmessage.RCodeFormatError}}
				}
			}},
		} {
			relay.start(t)
		}
		names.Service("_etcd-server._tcp.e.host.test", dnsmessage.SRVResource{Port: 1, Target: dnsmessage.MustNewName("z.host.test.")})
		names.Host("z.host.test")
		for _, row := range []struct {
			name, configured, domain, settings string
			onlyEtched                         bool
		}{
			{name: "underscore", configured: "my_app.test", domain: "my_app.test"},
			{name: "underscore in the search list", configured: "e", domain: "e.my_app.test", settings: "search my_app.test"},
			{name: "search list before the host's domain", configured: "e", domain: "e.d.test", settings: "nameserver 127.0.0.1\nsearch d.test"},
			{name: "the host's domain", configured: "f", domain: "f.host.test"},
			{name: "no timeout", configured: "d.test", domain: "d.test", settings: "nameserver 127.0.0.1\noptions timeout:0 attempts:9"},
			{name: "no recursion", configured: "d.test", domain: "d.test", settings: "nameserver 127.0.0.2\nnameserver 127.0.0.1"},
			{name: "only TCP", configured: "d.test", domain: "d.test", settings: "nameserver 127.0.0.3\noptions use-vc"},
			{name: "truncated", configured: "d.test", domain: "d.test", settings: "nameserver 127.0.0.4"},
			{name: "needs EDNS", configured: "d.test", domain: "d.test", settings: "nameserver 127.0.0.5"},
			{name: "refuses EDNS", configured: "d.test", domain: "d.test", settings: "nameserver 127.0.0.6", onlyEtched: true},
		} {
			for _, kind := range []Kind{Etcd, Etched} {
				if row.onlyEtched && Binary(string(kind)) == Binary(string(Etcd)) {
					continue
				}
				t.Run(fmt.Sprint(row.name, "/", kind), func(t *testing.T) {
					ReplaceFile(t, fileWith(t, row.settings+"\n"), "/etc/resolv.conf")
					member := PrepareCluster(t, []Kind{kind}, "--discovery-srv="+row.configured).Members[0]
					list(t, names, row.domain, []*Server{member})
					hosts(names, row.domain, []*Server{member})
					launchOnHost(t, member, "h.host.test")
					Within(t, 20*time.Second, "the discovery", func() bool {
						return !member.Alive() || strings.Contains(member.Log(), "got bootstrap from DNS")
					})
					require.Contains(t, member.Log(), fmt.Sprintf("%[1]s=http://%[1]s.%[2]s:", member.Name(), row.domain))
				})
			}
		}
	})
}

// launchOnHost starts a server under another host name. The thread that gets the name ends with the test.
func launchOnHost(t *testing.T, s *Server, hostname string) {
	runtime.LockOSThread()
	require.NoError(t, unix.Unshare(unix.CLONE_NEWUTS))
	require.NoError(t, unix.Sethostname([]byte(hostname)))
	s.Launch(t)
}
