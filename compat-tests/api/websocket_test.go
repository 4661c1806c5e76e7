package api

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/gorilla/websocket"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	. "etched.local/compat-tests/support/harness"
)

// speaker is a client of the gateway by a WebSocket.
type speaker struct {
	c    *Case
	conn *websocket.Conn
}

func speak(c *Case, path string, headers ...field) speaker {
	c.Helper()
	head := http.Header{}
	for _, header := range headers {
		head.Set(header.Name, header.Value)
	}
	conn, answer, err := websocket.DefaultDialer.Dial("ws://"+c.Server.Client+path, head)
	if err != nil {
		c.Fatalf("%s: %v %v", path, err, answer)
	}
	c.Cleanup(func() { conn.Close() })
	_ = conn.SetReadDeadline(time.Now().Add(Deadline))
	return speaker{c, conn}
}

func (s speaker) say(text string) {
	s.c.Helper()
	require.NoError(s.c, s.conn.WriteMessage(websocket.TextMessage, []byte(text)))
}

func (s speaker) read(step string) string {
	s.c.Helper()
	kind, text, err := s.conn.ReadMessage()
	if err != nil {
		s.c.Fatalf("%s: %v", step, err)
	}
	return fmt.Sprint(kind, " ", tidy(string(text)))
}

// hear notes the next message.
func (s speaker) hear(step string) {
	s.c.Helper()
	s.c.Note(step, s.read(step))
}

// end waits until nothing more comes.
func (s speaker) end(step string) {
	s.c.Helper()
	if _, text, err := s.conn.ReadMessage(); err == nil || strings.Contains(err.Error(), "timeout") {
		s.c.Errorf("%s: no end, but %q %v", step, text, err)
	}
}

func TestAWebSocketIsAStreamOfTheGateway(t *testing.T) {
	OnBoth(t, func(c *Case) {
		watch := speak(c, "/v3/watch")
		watch.say(`{"create_request":{"key":"YQ==","range_end":"eg==","prev_kv":true}}`)
		watch.hear("created")
		c.Put("a", "<1>")
		watch.hear("put")
		watch.say(`{"create_request":`)
		watch.say(`{"key":"Yg=="}}{"cancel_request":{"watch_id":0}}`)
		watch.hear("another one, in two messages")
		watch.hear("canceled")
		c.Delete("b")
		c.Put("b", strings.Repeat("v", 100_000))
		watch.hear("large")
		c.Notef("end", "%v", watch.conn.WriteMessage(websocket.CloseMessage, websocket.FormatCloseMessage(1000, "")))
		_, _, err := watch.conn.ReadMessage()
		c.Notef("is answered", "%v", err)
		c.Eventually("no watcher is left", func() bool { return strings.HasSuffix(watchers(c), " 0") })

		left := speak(c, "/v3beta/watch")
		left.say(`{"create_request":{"key":"YQ=="}}`)
		left.hear("created by its old name")
		left.conn.Close()
		c.Eventually("no watcher is left of who hung up", func() bool { return strings.HasSuffix(watchers(c), " 0") })

		c.Grant(7, 600)
		renewal := speak(c, "/v3/lease/keepalive")
		for range 3 {
			renewal.say(`{"ID":7}`)
			renewal.hear("renewed")
		}
		c.Note("campaign", post(c, "/v3/election/campaign", `{"name":"bg==","lease":"7","value":"MQ=="}`))
		observer := speak(c, "/v3/election/observe")
		observer.say(`{"name":"bg=="}`)
		if c.Server.Real() {
			return // it waits until the client has said all, which is its end
		}
		if text := observer.read("observed"); !strings.Contains(text, `"value":"MQ=="`) {
			c.Errorf("observed: %s", text)
		}
		one := speak(c, "/v3/kv/range")
		one.say(`{"key":"YQ=="}`)
		if text := one.read("range"); !strings.Contains(text, `"kvs":[{"key":"YQ=="`) {
			c.Errorf("range: %s", text)
		}
		one.end("range")
	})
}

func TestAWebSocketThatCannotBeIsRefused(t *testing.T) {
	OnBoth(t, func(c *Case) {
		unknown := speak(c, "/v3/nope")
		unknown.hear("unknown")
		unknown.end("unknown")
		broken := speak(c, "/v3/kv/range")
		broken.say(`{"key":5}`)
		broken.hear("no message")
		broken.end("no message")
		key := "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ=="
		upgrade := []string{"Upgrade: websocket", "Connection: keep-alive, Upgrade", "Connection: close"}
		for name, headers := range map[string][]string{
			"GET /v3/watch without a key":         {"Sec-WebSocket-Version: 13"},
			"GET /v3/watch with a short key":      {"Sec-WebSocket-Version: 13", "Sec-WebSocket-Key: eA=="},
			"GET /v3/watch of an unknown version": {"Sec-WebSocket-Version: 8", key},
			"POST /v3/watch":                      {"Sec-WebSocket-Version: 13", key},
			"GET /health":                         {"Sec-WebSocket-Version: 13", key},
			"GET //v3/watch":                      {"Sec-WebSocket-Version: 13", key},
		} {
			line := strings.Join(strings.Fields(name)[:2], " ")
			c.NoteUnder(name, asSent(say(c, asked(line, append(headers, upgrade...)...), true)))
		}
	})
}

func TestAWebSocketBringsItsTokenAsAProtocolOrACookie(t *testing.T) {
	OnBoth(t, func(c *Case) {
		auth := pb.NewAuthClient(c.Conn)
		Ask(c, "user", auth.UserAdd, &pb.AuthUserAddRequest{Name: "root", Password: "secret"})
		Ask(c, "role", auth.RoleAdd, &pb.AuthRoleAddRequest{Name: "root"})
		Ask(c, "grant", auth.UserGrantRole, &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"})
		Ask(c, "enable", auth.AuthEnable, &pb.AuthEnableRequest{})
		token := tokenOf(c, "root", "secret")
		for name, header := range map[string]field{
			"protocol": {Name: "Sec-WebSocket-Protocol", Value: "Bearer, " + token},
			"cookie":   {Name: "Cookie", Value: "a=b; token=" + token},
			"head":     {Name: "Authorization", Value: token},
			"wrong":    {Name: "Sec-WebSocket-Protocol", Value: "Bearer, nobody"},
			"none":     {},
		} {
			headers := []field{header}
			if header.Name == "" {
				headers = nil
			}
			conn := speak(c, "/v3/watch", headers...)
			conn.say(`{"create_request":{"key":"YQ=="}}`)
			_, text, err := conn.conn.ReadMessage()
			c.NoteUnder(name, conn.conn.Subprotocol()+"\n"+tidy(string(text)))
			if good := name == "protocol" || name == "cookie"; err != nil || good != strings.Contains(string(text), `"created":true}}`) {
				c.Errorf("%s: %s %v", name, text, err)
			}
		}
	})
}
