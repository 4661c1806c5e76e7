package harness

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/net/dns/dnsmessage"
	"golang.org/x/sys/unix"

	"etched.local/compat-tests/support/process"
)

// inOwnNetwork is set in the process that has the namespaces.
const inOwnNetwork = "ETCHED_TESTS_OWN_NETWORK"

// Names is the only name server of a network that one test has for itself.
type Names struct {
	mu       sync.Mutex
	socket   net.PacketConn
	hosts    map[string][4]byte
	services map[string][]dnsmessage.SRVResource
	asked    map[string]bool
	delay    time.Duration
	reverse  []string
	ignored  []dnsmessage.Type
}

// WithNames runs the test again in network and mount namespaces of its own. There, /etc/resolv.conf names only the name
// server that the body gets. Only for top-level tests.
func WithNames(t *testing.T, body func(names *Names)) {
	t.Helper()
	if HasOwnNetwork() {
		body(listen(t))
		return
	}
	Needs(t, "namespaces")
	output, err := InOwnNetwork(os.Args[0], "-test.run=^"+t.Name()+"$", "-test.v").CombinedOutput()
	if err != nil {
		// The logs of the servers may be long, so the cause comes again at the end.
		_, cause, _ := strings.Cut(string(output), "Error Trace:")
		t.Fatalf("%v\n%s%.1000s", err, output, cause)
	}
	if strings.Contains(string(output), "--- SKIP: "+t.Name()+" ") {
		t.Skipf("%s", output)
	}
}

// InOwnNetwork prepares a command that gets network and mount namespaces of its own.
func InOwnNetwork(command ...string) *exec.Cmd {
	flags := []string{"--net", "--mount"}
	if !hasRoot() {
		flags = append(flags, "--map-root-user")
	}
	again := exec.Command("unshare", append(flags, command...)...)
	again.Env = append(os.Environ(), inOwnNetwork+"=1")
	return process.Tied(again)
}

// HasOwnNetwork is whether InOwnNetwork has started this process.
func HasOwnNetwork() bool { return os.Getenv(inOwnNetwork) != "" }

const resolverSettings = "/etc/resolv.conf"

// ServeNames starts the only name server of a process with its own network. It writes one file into `folder`.
func ServeNames(folder string) (*Names, error) {
	if !HasOwnNetwork() {
		return nil, errors.New("the name server would be that of the whole machine")
	}
	file := filepath.Join(folder, "resolv.conf")
	err := errors.Join(process.LoopbackUp(),
		os.WriteFile(file, []byte("nameserver 127.0.0.1\noptions timeout:2 attempts:2\n"), 0o644),
		unix.Mount(file, resolverSettings, "", unix.MS_BIND, ""))
	if err != nil {
		return nil, err
	}
	n := &Names{
		hosts: map[string][4]byte{}, services: map[string][]dnsmessage.SRVResource{}, asked: map[string]bool{},
	}
	if n.socket, err = net.ListenPacket("udp4", "127.0.0.1:53"); err != nil {
		return nil, err
	}
	go n.serve()
	return n, nil
}

func listen(t *testing.T) *Names {
	t.Helper()
	if _, err := os.Stat(resolverSettings); err != nil {
		t.Skipf("[needs %s] %v", resolverSettings, err)
	}
	n, err := ServeNames(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { n.socket.Close() })
	return n
}

// ReplaceFile shows `file` at the path of another one. Only for a test that has a mount namespace of its own.
func ReplaceFile(t *testing.T, file, path string) {
	t.Helper()
	if !HasOwnNetwork() {
		t.Fatal("the file is replaced for the whole machine")
	}
	target, err := filepath.EvalSymlinks(path)
	if err != nil {
		t.Skipf("[needs %s] %v", path, err)
	}
	if err := unix.Mount(file, target, "", unix.MS_BIND, ""); err != nil {
		t.Fatal("mount: ", err)
	}
	t.Cleanup(func() { _ = unix.Unmount(target, unix.MNT_DETACH) })
}

// AddAddress gives the loopback device of a test's own network a further address, which is no loopback address to programs.
func AddAddress(t *testing.T, number int, address string) {
	t.Helper()
	if !HasOwnNetwork() {
		t.Fatal("the whole machine would get the address")
	}
	socket, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer unix.Close(socket)
	request, err := unix.NewIfreq(fmt.Sprint("lo:", number))
	if err != nil {
		t.Fatal(err)
	}
	if err := request.SetInet4Addr(net.ParseIP(address).To4()); err != nil {
		t.Fatal(err)
	}
	if err := unix.IoctlIfreq(socket, unix.SIOCSIFADDR, request); err != nil {
		t.Fatal("another address: ", err)
	}
}

// Host gives a name the address 127.0.0.1.
func (n *Names) Host(name string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.hosts[name+"."] = [4]byte{127, 0, 0, 1}
}

// Forget removes a host.
func (n *Names) Forget(name string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	delete(n.hosts, name+".")
}

// Service replaces the SRV records of a service.
func (n *Names) Service(name string, records ...dnsmessage.SRVResource) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.services[name+"."] = records
}

// Delay makes each answer late.
func (n *Names) Delay(delay time.Duration) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.delay = delay
}

// Reverse gives each address these names.
func (n *Names) Reverse(names ...string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.reverse = names
}

// Ignore leaves questions of these types without an answer, and answers all others.
func (n *Names) Ignore(types ...dnsmessage.Type) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.ignored = types
}

// Asked is whether somebody has asked for this name.
func (n *Names) Asked(name string) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.asked[name+"."]
}

func (n *Names) serve() {
	buffer := make([]byte, 1<<16)
	for {
		length, from, err := n.socket.ReadFrom(buffer)
		if err != nil {
			return
		}
		var parser dnsmessage.Parser
		header, err := parser.Start(buffer[:length])
		if err != nil {
			continue
		}
		question, err := parser.Question()
		if err != nil {
			continue
		}
		n.mu.Lock()
		answer, delay := n.answer(header, question), n.delay
		isIgnored := slices.Contains(n.ignored, question.Type)
		n.mu.Unlock()
		packet, err := answer.Pack()
		if err != nil || isIgnored {
			continue
		}
		time.AfterFunc(delay, func() { _, _ = n.socket.WriteTo(packet, from) })
	}
}

func (n *Names) answer(header dnsmessage.Header, question dnsmessage.Question) dnsmessage.Message {
	name := strings.ToLower(question.Name.String())
	n.asked[name] = true
	address, isHost := n.hosts[name]
	services := n.services[name]
	answer := dnsmessage.Message{
		Header:    dnsmessage.Header{ID: header.ID, Response: true, RecursionDesired: true, RecursionAvailable: true},
		Questions: []dnsmessage.Question{question},
	}
	add := func(body dnsmessage.ResourceBody) {
		head := dnsmessage.ResourceHeader{Name: question.Name, Class: dnsmessage.ClassINET}
		answer.Answers = append(answer.Answers, dnsmessage.Resource{Header: head, Body: body})
	}
	switch {
	case question.Type == dnsmessage.TypePTR && len(n.reverse) > 0:
		for _, name := range n.reverse {
			add(&dnsmessage.PTRResource{PTR: dnsmessage.MustNewName(name + ".")})
		}
	case !isHost && len(services) == 0:
		answer.RCode = dnsmessage.RCodeNameError
	case isHost && question.Type == dnsmessage.TypeA:
		add(&dnsmessage.AResource{A: address})
	case question.Type == dnsmessage.TypeSRV:
		for _, record := range services {
			add(&record)
		}
	}
	return answer
}

// Assign gives a name this IPv4 address.
func (n *Names) Assign(name string, address netip.Addr) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.hosts[name+"."] = address.As4()
}
