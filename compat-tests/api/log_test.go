package api

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	. "etched.local/compat-tests/support/harness"
)

// said sends raw bytes to an address and gives the answer, up to its end.
func said(t testing.TB, address, text string) string {
	t.Helper()
	conn, err := net.Dial("tcp", address)
	require.NoError(t, err)
	defer conn.Close()
	if _, err := io.WriteString(conn, text); err != nil {
		t.Fatal(err)
	}
	_ = conn.(*net.TCPConn).CloseWrite()
	_ = conn.SetReadDeadline(time.Now().Add(Deadline))
	answer, _ := io.ReadAll(conn)
	return string(answer)
}

var clock = regexp.MustCompile(`current time \S+`)

func TestRefusedHandshakesAreLoggedInTheWordsOfEtcd(t *testing.T) {
	files, ca, other := newFolder(t), root("ca", p256()), root("other", p256())
	pair := files.serverPair(ca.sign("server", p256()))
	flags := append(pair, "--client-cert-auth", "--trusted-ca-file="+files.authorities(ca), "--listen-client-urls=http://<client>,https://<peer>",
		"--listen-peer-urls=http://127.0.0.1:0")
	day := time.Now().UTC().Truncate(24 * time.Hour)
	shows := func(client *made) func(*Case) {
		return func(c *Case) {
			_, err := getTLS(c, "https://"+c.Server.Peer+"/health", trusting(ca, client, tls.VersionTLS13), false)
			if err == nil {
				c.Error("accepted")
			}
		}
	}
	with := func(change func(*tls.Config)) func(*Case) {
		return func(c *Case) {
			config := trusting(ca, ca.sign("a", p256()), tls.VersionTLS12)
			change(config)
			if conn, err := tls.Dial("tcp", c.Server.Peer, config); err == nil {
				conn.Close()
				c.Error("accepted")
			}
		}
	}
	sends := func(text string) func(*Case) { return func(c *Case) { said(c, c.Server.Peer, text) } }
	events := map[string]func(*Case){
		"no certificate":    shows(nil),
		"another authority": shows(other.sign("a", p256())),
		"expired":           shows(ca.sign("a", p256(), func(c *x509.Certificate) { c.NotBefore, c.NotAfter = day.Add(-48*time.Hour), day })),
		"not yet valid": shows(ca.sign("a", p256(), func(c *x509.Certificate) {
			c.NotBefore, c.NotAfter = day.Add(48*time.Hour), day.Add(96*time.Hour)
		})),
		"for servers only": shows(ca.sign("a", p256(), func(c *x509.Certificate) {
			c.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth}
		})),
		"the client refuses the server": with(func(c *tls.Config) { c.RootCAs = x509.NewCertPool() }),
		"old version":                   with(func(c *tls.Config) { c.MinVersion, c.MaxVersion = tls.VersionTLS10, tls.VersionTLS11 }),
		"other cipher suites":           with(func(c *tls.Config) { c.CipherSuites = []uint16{tls.TLS_RSA_WITH_AES_128_CBC_SHA} }),
		"other protocols":               with(func(c *tls.Config) { c.NextProtos = []string{"strange"} }),
		"plain HTTP":                    sends("GET /health HTTP/1.1\r\nHost: a\r\n\r\n"),
		"plain gRPC":                    sends("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"),
		"no protocol at all":            sends("\x00\x01\x02\x03\x04\x05\x06\x07"),
		"half a message":                sends("\x16\x03\x01\x00\x50\x01"),
	}
	OnBoth(t, func(c *Case) {
		for _, name := range slices.Sorted(maps.Keys(events)) {
			before := len(c.Server.Lines("rejected connection"))
			events[name](c)
			c.Eventually("a line for "+name, func() bool { return len(c.Server.Lines("rejected connection")) > before })
			line := c.Server.Lines("rejected connection")[before]
			reason := clock.ReplaceAllString(line.Text("error"), "current time")
			// etched says more of what a client without TLS speaks.
			if is, _, more := strings.Cut(reason, "TLS handshake: "); more {
				reason = is + "TLS handshake"
			}
			c.Notef(name, "%s %s: %s", line.Text("level"), line.Text("msg"), reason)
			if !strings.HasPrefix(line.Text("remote-addr"), "127.0.0.1:") {
				c.Errorf("%s: no client in %v", name, line)
			}
		}
	}, flags...)
}

// curl and browsers show what they are told; etcd tells them nothing.
func TestAClientOfTheWrongSchemeIsToldAndLogged(t *testing.T) {
	files, ca := newFolder(t), root("ca", p256())
	server := Start(t, Etched, append(files.serverPair(ca.sign("server", p256())), "--listen-client-urls=http://<client>,https://<peer>",
		"--listen-peer-urls=http://127.0.0.1:0", "--listen-metrics-urls=http://127.0.0.1:0")...)
	answer, err := http.Get("http://" + server.Peer + "/health")
	require.NoError(t, err)
	defer answer.Body.Close()
	body, _ := io.ReadAll(answer.Body)
	if answer.StatusCode != http.StatusBadRequest || string(body) != "Client sent an HTTP request to an HTTPS server.\n" {
		t.Errorf("%s %q", answer.Status, body)
	}
	plain := Start(t, Etched)
	for _, at := range []string{plain.Client, plain.Peer} {
		if conn, err := tls.Dial("tcp", at, &tls.Config{InsecureSkipVerify: true}); err == nil {
			conn.Close()
			t.Error("a handshake without TLS")
		}
	}
	Eventually(t, "a line for clients and one for members", func() bool {
		clients, members := plain.Lines("rejected connection on client endpoint"), plain.Lines("rejected connection on peer endpoint")
		return len(clients) == 1 && len(members) == 1 && strings.Contains(clients[0].Text("error"), "TLS handshake on an address without TLS")
	})
}

func TestEachStartLogsItsVersionsAndSettingsAsEtcdDoes(t *testing.T) {
	t.Parallel()
	flags := []string{"--heartbeat-interval=200", "--election-timeout=2000", "--auto-compaction-retention=1h", "--quota-backend-bytes=3000000000",
		"--cors=http://a.example:1", "--max-txn-ops=99", "--feature-gates=LeaseCheckpoint=true", "--v2-deprecation=gone"}
	lines := map[Kind]LogLine{}
	for _, kind := range []Kind{Etcd, Etched} {
		server := Start(t, kind, flags...)
		line := server.Lines("starting an etcd server")
		if len(line) != 1 {
			t.Fatalf("%s: %d lines\n%s", kind, len(line), server.Log())
		}
		for field, value := range line[0] {
			text := strings.NewReplacer(server.Client, "<client>", server.Peer, "<peer>", server.DataDir, "<data>").Replace(fmt.Sprint(value))
			line[0][field] = text
		}
		lines[kind] = line[0]
	}
	own := []string{"ts", "caller", "git-sha", "go-version"}
	for field, value := range lines[Etcd] {
		if is, there := lines[Etched][field]; !there || (is != value && !slices.Contains(own, field)) {
			t.Errorf("%s: etcd %v, etched %v", field, value, is)
		}
	}
	if lines[Etched].Text("etched-version") == "" || lines[Etched].Text("max-txn-ops") != "99" {
		t.Errorf("%v", lines[Etched])
	}
}

// compared is a line without what differs from run to run, and without how it is bracketed.
func compared(line LogLine, fields ...string) string {
	var text strings.Builder
	for _, field := range fields {
		value := regexp.MustCompile(`header:<?\{?ID:\d+>?\}?`).ReplaceAllString(fmt.Sprint(line[field]), "")
		value = regexp.MustCompile(`[\s<>{}]+`).ReplaceAllString(value, " ")
		fmt.Fprintf(&text, "%s=%s; ", field, strings.TrimSpace(value))
	}
	return text.String()
}

func TestSlowRequestsAreLoggedWithWhatWasAsked(t *testing.T) {
	put := func(key string, value int) *pb.RequestOp {
		return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(key), Value: make([]byte, value)}}}
	}
	OnBoth(t, func(c *Case) {
		AwaitSettled(c) // The entry with the cluster version is logged too.
		seen := 0
		note := func(step, method string) {
			var last LogLine
			c.Eventually("lines of "+step, func() bool {
				stats := c.Server.Lines("request stats")
				for ; seen < len(stats) && last == nil; seen++ {
					if strings.HasSuffix(stats[seen].Text("response type"), method) {
						last = stats[seen]
					}
				}
				return last != nil
			})
			c.Note(step, compared(last, "level", "response type", "request count", "request size", "response count", "response size", "request content"))
			if last.Text("remote") == "" || last.Text("time spent") == "" {
				c.Errorf("%v", last)
			}
			applied := c.Server.Lines("apply request took too long")
			c.Note(step+" applied", compared(applied[len(applied)-1], "level", "expected-duration", "prefix", "request", "response"))
		}
		c.Put("k\"\n1", strings.Repeat("v", 300))
		note("put", "/Put")
		c.Put("k2", "v")
		_, _ = c.KV.Range(c.Context(), &pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l"), Limit: 1, KeysOnly: true})
		note("range", "/Range")
		txn := &pb.TxnRequest{
			Compare: []*pb.Compare{{Key: []byte("k2"), Target: pb.Compare_VALUE, TargetUnion: &pb.Compare_Value{Value: []byte("secret")}}},
			Success: []*pb.RequestOp{put("a", 1)}, Failure: []*pb.RequestOp{put("b", 20), put("c", 3)},
		}
		Call(c, c.KV.Txn, txn)
		note("txn", "/Txn")
		c.Delete("k2")
		note("delete", "/DeleteRange")
		if strings.Contains(c.Server.Log(), "secret") || strings.Contains(c.Server.Log(), "vvv") {
			c.Error("a value is in the log")
		}
	}, "--warning-apply-duration=1ns", "--warning-unary-request-duration=1ns")
}

// What a replay applies has happened before.
func TestAStartAfterAKillLogsNoOldEventsAsNewOnes(t *testing.T) {
	server := Start(t, Etched)
	auth := pb.NewAuthClient(server.Dial(t))
	if _, err := auth.UserAdd(t.Context(), &pb.AuthUserAddRequest{Name: "alice", Password: "secret"}); err != nil {
		t.Fatal(err)
	}
	events := []string{"added member", "set initial cluster version", "added a user"}
	for _, event := range events {
		Eventually(t, event, func() bool { return len(server.Lines(event)) == 1 })
	}
	server.Kill()
	server.Restart(t)
	for _, event := range append(events, "updated cluster version", "failed to apply") {
		if len(server.Lines(event)) > 0 {
			t.Errorf("%q again\n%s", event, server.Log())
		}
	}
	if len(server.Lines("recovered/added member from store")) != 1 {
		t.Errorf("no members\n%s", server.Log())
	}
}

func TestAFullMemberWarnsAndSaysWhatToDo(t *testing.T) {
	server := Start(t, Etched, "--quota-backend-bytes=100000")
	kv := pb.NewKVClient(server.Dial(t))
	Eventually(t, "a refusal", func() bool {
		_, err := kv.Put(t.Context(), &pb.PutRequest{Key: []byte(fmt.Sprint(time.Now())), Value: make([]byte, 30_000)})
		return err != nil
	})
	Eventually(t, "the warning", func() bool { return len(server.Lines("alarm NOSPACE")) == 1 })
	line := server.Lines("alarm NOSPACE")[0]
	for _, word := range []string{"=MEMBER_URL etcdctl compact", "=MEMBER_URL etcdctl defrag", "=MEMBER_URL etcdctl alarm disarm"} {
		if line.Text("level") != "warn" || !strings.Contains(line.Text("what-to-do"), word) {
			t.Errorf("no %q in %v", word, line)
		}
	}
}
