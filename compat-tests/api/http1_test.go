package api

import (
	"bufio"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"

	. "etched.local/compat-tests/support/harness"
)

var dated = regexp.MustCompile(`(?m)^Date: [^\r]*`)

// asSent is each answer of a connection with its names as they were sent; what has no order is put into one.
func asSent(text string) string {
	var all []string
	for text != "" {
		head, rest, _ := strings.Cut(text, "\r\n\r\n")
		lines := strings.Split(dated.ReplaceAllString(head, "Date: ..."), "\r\n")
		slices.Sort(lines[1:])
		length := 0
		for _, line := range lines {
			if value, found := strings.CutPrefix(line, "Content-Length: "); found {
				length, _ = strconv.Atoi(value)
			}
		}
		length = min(length, len(rest))
		all = append(all, strings.Join(lines, "\n")+"\n"+rest[:length])
		text = rest[length:]
	}
	return strings.Join(all, "\n---\n")
}

// asked is a request of HTTP/1.1.
func asked(line string, headers ...string) string {
	return line + " HTTP/1.1\r\nHost: x\r\n" + strings.Join(append(headers, "\r\n"), "\r\n")
}

func TestAClientThatClosesItsSideGetsItsAnswer(t *testing.T) {
	OnBoth(t, func(c *Case) {
		AwaitSettled(c)
		for _, path := range []string{"/version", "/nope", "/debug/vars/"} {
			c.Note(path, asSent(say(c, asked("GET "+path), false)))
		}
		c.Note("head of the metrics", asSent(say(c, asked("GET /metrics"), false))[:len("HTTP/1.1 200 OK")])
		// etcd gives a question up when it sees the end before it has the answer, as it happens.
		if c.Server.Real() {
			return
		}
		c.Put("a", strings.Repeat("v", 1<<20))
		for range 20 {
			if text := say(c, asked("GET /health"), false); !strings.HasSuffix(text, `{"health":"true","reason":""}`) {
				c.Errorf("health: %q", text)
			}
		}
		call := func(path, body string) string {
			return say(c, asked("POST "+path, fmt.Sprint("Content-Length: ", len(body)))+body, false)
		}
		for range 20 {
			if text := call("/v3/kv/put", `{"key":"Yg=="}`); !strings.HasPrefix(text, "HTTP/1.1 200 OK") {
				c.Errorf("put: %q", text)
			}
		}
		if text := call("/v3/kv/range", `{"key":"YQ=="}`); !strings.HasSuffix(text, `"}],"count":"1"}`) && !strings.HasSuffix(text, "0\r\n\r\n") {
			c.Errorf("range of a megabyte: %d bytes, the last ones %q", len(text), text[max(0, len(text)-40):])
		}
		if text := call("/v3/watch", `{"create_request":{"key":"YQ==","start_revision":1}}`); !strings.Contains(text, `"events"`) {
			c.Errorf("watch: %.300q", text)
		}
		c.Eventually("no watcher is left", func() bool { return strings.HasSuffix(watchers(c), " 0") })
	})
}

func TestUncleanPathsLeadToCleanOnes(t *testing.T) {
	OnBoth(t, func(c *Case) {
		for _, path := range []string{
			"//health", "//v3/kv/range", "/./version", "/../version", "/a/../health?x=1&y", "/v3//kv/range", "/v3/../health",
			"//", "/health/..", "/health/.", "/v3beta//kv/range", "/v3/kv/./range", "/a/./", "/x;y//z", "/.health", "/health/",
			"/%68ealth", "/v3%2fkv", "/%2e/health", "/v3",
		} {
			for _, method := range []string{"GET", "POST", "OPTIONS"} {
				c.Note(method+" "+path, asSent(say(c, asked(method+" "+path, "Connection: close"), true)))
			}
		}
		c.Note("no escape", say(c, asked("GET /%zz"), true)[:len("HTTP/1.1 400 Bad Request")])
		for _, path := range []string{"//version", "/members/../version", "//raft/probing", "/./members"} {
			c.Note("peer "+path, ofPeer(c, "GET", path, ""))
		}
	})
}

func TestAConnectionIsKeptWhateverComesOfARequestNobodyReads(t *testing.T) {
	OnBoth(t, func(c *Case) {
		AwaitSettled(c)
		late := func(name, path string, headers ...string) {
			c.Helper()
			conn, err := net.Dial("tcp", c.Server.Client)
			require.NoError(c, err)
			defer conn.Close()
			_ = conn.SetDeadline(time.Now().Add(Deadline))
			io.WriteString(conn, asked(path, append(headers, "Content-Length: 5")...))
			// etched answers before the body has come, etcd does not.
			early := make([]byte, 1<<10)
			_ = conn.SetReadDeadline(time.Now().Add(100 * time.Millisecond))
			count, _ := conn.Read(early)
			_ = conn.SetReadDeadline(time.Now().Add(Deadline))
			io.WriteString(conn, "hello"+asked("GET /version", "Connection: close"))
			text, _ := io.ReadAll(conn)
			answers := strings.Split(asSent(string(early[:count])+string(text)), "\n---\n")
			c.Notef(name, "%d answers", len(answers))
			c.Note(name+" the last", answers[len(answers)-1])
		}
		late("health", "GET /health")
		late("nothing there", "PUT /nope")
		late("no call", "GET /v3/kv/range")
		late("no message", "POST /v3/kv/range")
		c.Note("never asked for it", asSent(say(c, asked("GET /health", "Expect: 100-continue", "Content-Length: 5"), false)))
		c.Note("expects something else", asSent(say(c, asked("GET /health", "Expect: x"), true)))
		long := asked("POST /health", "Content-Length: 300000") + strings.Repeat("x", 300_000)
		c.Note("too long to be read", asSent(say(c, long, false)))
	})
}

func TestHeadsOfAMebibyteAreTaken(t *testing.T) {
	OnBoth(t, func(c *Case) {
		ask := func(name string, headers ...string) {
			c.Note(name, asSent(say(c, asked("GET /health", append(headers, "Connection: close")...), true)))
		}
		for _, count := range []int{99, 150, 1000, 3000} {
			var headers []string
			for i := range count {
				headers = append(headers, fmt.Sprintf("X-%d: %d", i, i))
			}
			if count < http.DefaultMaxHeaderValueCount {
				ask(fmt.Sprint(count, " headers"), headers...)
			} else if c.Server.Kind == Etched {
				// etcd's releases take these too, but the oracle is built with a newer Go, which refuses them.
				require.Contains(c, say(c, asked("GET /health", append(headers, "Connection: close")...), true), "HTTP/1.1 200 OK")
			}
		}
		for _, size := range []int{500_000, 700_000, 1 << 20} {
			ask(fmt.Sprint(size, " bytes"), "X-Large: "+strings.Repeat("h", size))
		}
		answer := say(c, "GET /health HTTP/1.1\r\nHost: x\r\nHost: y\r\n\r\n", true)
		c.Note("two hosts", answer[:len("HTTP/1.1 400")])
	})
}

// chunksOf are the first chunks of a streaming answer, without those that end a line and no more.
func chunksOf(c *Case, path, body string, count int) []string {
	c.Helper()
	conn, err := net.Dial("tcp", c.Server.Client)
	require.NoError(c, err)
	defer conn.Close()
	_ = conn.SetDeadline(time.Now().Add(Deadline))
	io.WriteString(conn, asked("POST "+path, fmt.Sprint("Content-Length: ", len(body)))+body)
	lines := bufio.NewReader(conn)
	for line := ""; line != "\r\n"; {
		if line, err = lines.ReadString('\n'); err != nil {
			c.Fatal(err)
		}
	}
	var chunks []string
	for len(chunks) < count {
		length, err := lines.ReadString('\n')
		if err != nil {
			c.Fatalf("%s: %v after %q", path, err, chunks)
		}
		size, err := strconv.ParseUint(strings.TrimSpace(length), 16, 32)
		if err != nil || size == 0 {
			c.Fatalf("%s: %q after %q", path, length, chunks)
		}
		chunk := make([]byte, size+2)
		if _, err := io.ReadFull(lines, chunk); err != nil {
			c.Fatal(err)
		}
		if text := strings.TrimSpace(string(chunk)); text != "" {
			chunks = append(chunks, text)
		}
	}
	return chunks
}

func TestEachMessageOfAStreamIsAChunk(t *testing.T) {
	OnBoth(t, func(c *Case) {
		for i := range 4 {
			c.Put("a", fmt.Sprint(i))
		}
		c.Note("compact", post(c, "/v3/kv/compaction", `{"revision":"4"}`))
		c.Grant(7, 600)
		c.Note("campaign", post(c, "/v3/election/campaign", `{"name":"bg==","lease":"7","value":"MQ=="}`))
		for _, r := range []struct {
			path, body string
			count      int
		}{
			{"/v3/watch", `{"create_request":{"key":"YQ==","start_revision":2}}`, 2},
			{"/v3/watch", strings.Repeat(`{"create_request":{"key":"YQ=="}}`, 5), 5},
			{"/v3/lease/keepalive", strings.Repeat(`{"ID":7}`, 50), 50},
			{"/v3/election/observe", `{"name":"bg=="}`, 1},
		} {
			for i, chunk := range chunksOf(c, r.path, r.body, r.count) {
				c.Note(fmt.Sprint(r.path, " ", i), tidy(chunk))
				if strings.Contains(chunk, "\n") {
					c.Errorf("%s: more than a message in a chunk: %q", r.path, chunk)
				}
			}
		}
		c.Put("large", strings.Repeat("v", 1<<20))
		for _, chunk := range chunksOf(c, "/v3/maintenance/snapshot", `{}`, 10) {
			if !strings.HasPrefix(chunk, `{"result":`) || !strings.HasSuffix(chunk, "}}") || strings.Contains(chunk, "\n") {
				c.Errorf("snapshot: no message: %.40q ... %q", chunk, chunk[len(chunk)-10:])
			}
		}
	})
}

func TestEachMessageOfAStreamBeginsAFrameOfHttp2(t *testing.T) {
	files, ca := newFolder(t), root("ca", p256())
	OnBoth(t, func(c *Case) {
		config := trusting(ca, nil, 0)
		config.NextProtos = []string{"h2"}
		conn, err := tls.Dial("tcp", c.Server.Client, config)
		require.NoError(c, err)
		r := overConn(c, conn)
		r.headers(1, false, []field{{Name: ":method", Value: "POST"}, {Name: ":scheme", Value: "https"},
			{Name: ":path", Value: "/v3/lease/keepalive"}, {Name: ":authority", Value: "x"}})
		r.data(1, true, []byte(strings.Repeat(`{"ID":7}`, 20)))
		for messages, ended := 0, false; !ended; {
			frame, err := r.framer.ReadFrame()
			if err != nil {
				c.Fatalf("%v after %d messages", err, messages)
			}
			data, found := frame.(*http2.DataFrame)
			if !found {
				continue
			}
			text := string(data.Data())
			if count := strings.Count(text, `{"result"`); count > 1 {
				c.Errorf("%d messages in a frame: %q", count, text)
			}
			messages += strings.Count(text, `{"result"`)
			if ended = data.StreamEnded(); ended {
				c.Notef("messages", "%d", messages)
			}
		}
	}, append(files.serverPair(ca.sign("server", p256())), bothOnOne)...)
}
