package console

// Tests of the console's HTTP API. They need no browser.

import (
	"bytes"
	"encoding/json"
	"io"
	"net/http"
	"os/exec"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	. "etched.local/compat-tests/support/harness"
)

type fields = map[string]any

// openConsole is a console with --write, and its server.
type openConsole struct {
	*testing.T
	kv         pb.KVClient
	lease      int64
	url, token string
}

func startConsole(t *testing.T) *openConsole {
	t.Helper()
	NeedsEtched(t)
	return startConsoleAt(t, Start(t, Etched))
}

func startConsoleAt(t *testing.T, server *Server) *openConsole {
	t.Helper()
	conn := server.Dial(t)
	lease := must(pb.NewLeaseClient(conn).LeaseGrant(t.Context(), &pb.LeaseGrantRequest{ID: 7, TTL: 600})).ID
	console := Background(t, exec.Command(Binary("etchedutl"), "console", "--write", "--endpoints", server.URL()))
	require.NoError(t, console.Await("/#", time.Minute))
	url, secret, _ := strings.Cut(regexp.MustCompile(`\S+/#\S+`).FindString(console.Log().String()), "/#")
	c := &openConsole{T: t, kv: pb.NewKVClient(conn), lease: lease, url: url}
	var session struct{ Token string }
	require.NoError(t, json.Unmarshal([]byte(c.ask("session", fields{"secret": secret})), &session))
	c.token = session.Token
	return c
}

func (c *openConsole) ask(path string, body fields) string {
	request := must(http.NewRequestWithContext(c.Context(), http.MethodPost, c.url+"/api/"+path, bytes.NewReader(must(json.Marshal(body)))))
	request.Header = http.Header{"Content-Type": {"application/json"}, "Origin": {c.url}, "Authorization": {"Bearer " + c.token}}
	answer := must(http.DefaultClient.Do(request))
	defer answer.Body.Close()
	return string(must(io.ReadAll(answer.Body)))
}

func (c *openConsole) put(key, value string, lease int64) (revision int64) {
	return must(c.kv.Put(c.Context(), &pb.PutRequest{Key: []byte(key), Value: []byte(value), Lease: lease})).Header.Revision
}

func TestConsoleListsLocksAndRefusesToRestoreThem(t *testing.T) {
	c := startConsole(t)
	c.put("/locks/report", "owner", c.lease)
	c.put("/queue/7", "", c.lease)
	held := c.put("/jobLock", "owner", c.lease)
	require.Contains(t, c.ask("change", fields{"key": []byte("/jobLock"), "seen": held, "to": fields{"revision": held}}), "looks like a lock")
	c.put("/any", strings.Repeat("\x9c", 16), c.lease)
	c.put("/locks/readme", "text", 0)
	revision := c.put("/services/clock", "address", c.lease)
	holders := func(wanted fields) int { return strings.Count(c.ask("locks", wanted), "create_revision") }
	require.Equal(t, 3, holders(fields{}))
	for name, count := range map[string]int{"report": 1, "/locks/report": 1, "/queue": 1, "/any": 1, "readme": 0} {
		require.Equal(t, count, holders(fields{"name": []byte(name)}), name)
	}
	must(c.kv.DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: []byte("/"), RangeEnd: []byte("0")}))
	c.ask("undelete", fields{"prefix": []byte("/"), "revision": revision, "shown": revision + 1})
	for _, key := range []string{"/locks/report", "/queue/7"} {
		require.Contains(t, c.ask("change", fields{"key": []byte(key), "seen": 0, "to": fields{"revision": revision}}), "looks like a lock")
	}
	var keys []string
	for _, kv := range must(c.kv.Range(t.Context(), &pb.RangeRequest{Key: []byte("/"), RangeEnd: []byte("0")})).Kvs {
		keys = append(keys, string(kv.Key))
	}
	require.Equal(t, []string{"/locks/readme", "/services/clock"}, keys)
}

func TestConsoleRestoresDeletedKeyOnlyWithItsLease(t *testing.T) {
	NeedsEtched(t)
	server := Start(t, Etched)
	c := startConsoleAt(t, server)
	key := []byte("/services/web")
	restore := fields{"key": key, "seen": 0, "to": fields{"revision": c.put(string(key), "address", c.lease)}}
	must(c.kv.DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: key}))
	c.ask("change", restore)
	require.Equal(t, c.lease, must(c.kv.Range(t.Context(), &pb.RangeRequest{Key: key})).Kvs[0].Lease)
	must(pb.NewLeaseClient(server.Dial(t)).LeaseRevoke(t.Context(), &pb.LeaseRevokeRequest{ID: c.lease}))
	require.Contains(t, c.ask("change", restore), "lease has ended")
	require.Empty(t, must(c.kv.Range(t.Context(), &pb.RangeRequest{Key: key})).Kvs)
}

func TestConsoleWritesNoValueWithoutAGuard(t *testing.T) {
	NeedsEtched(t)
	c := startConsoleAt(t, Start(t, Etched, "--max-request-bytes", "20000"))
	c.put("/large", strings.Repeat("x", 19970), 0)
	revision := c.put("/small", "x", 0)
	all := []byte("0")
	must(c.kv.DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: []byte("/"), RangeEnd: all}))
	change := fields{"key": []byte("/large"), "seen": 0, "to": fields{"revision": revision}}
	require.Contains(t, c.ask("change", change), "too large for a transaction")
	require.Contains(t, c.ask("undelete", fields{"prefix": []byte("/"), "revision": revision, "shown": revision + 1}), `"too_large":1`)
	kvs := must(c.kv.Range(t.Context(), &pb.RangeRequest{Key: []byte("/"), RangeEnd: all})).Kvs
	require.Len(t, kvs, 1)
	require.Equal(t, "/small", string(kvs[0].Key))
}

func TestConsoleHidesUndecodableSecret(t *testing.T) {
	c := startConsole(t)
	for key, value := range map[string]string{
		"/registry/secrets/a/cut":       `{"data":{"password":"hunter"`,
		"/registry/secrets/a/binary":    "\x00hunter",
		"/registry/secrets/a/damaged":   `{"apiVersion":"v1","kind":"Secret","dbta":"hunter"}`,
		"/kubernetes.io/secrets/a/kind": `{"apiVersion":"v1","kind":"Sedret","data":{"password":"hunter"}}`,
		"/copies/marked":                "\ufeffkind: Secret # of the database\r\ndata:\r\n  password: hunter\r\n",
		"/copies/spaced":                `{"kind" : "Secret", "data" : {"password" : "hunter"`,
		"/copies/list":                  `{"kind":"List","items":[{"kind":"Secret","data":{"password":"hunter"}}]}`,
		"/copies/yaml-list":             "items:\n- data:\n    password: hunter\n  kind: Secret\nkind: List\n",
		"/copies/yaml":                  "data:\n  password: hunter\nkind: Secret\n",
	} {
		revision := c.put(key, value, 0)
		for _, masked := range []bool{true, false} {
			for path, body := range map[string]fields{
				"value":      {"extent": fields{"masked": masked}},
				"difference": {"to": revision, "masked": masked},
				"preview":    {"to": "deleted", "seen": revision, "masked": masked},
			} {
				body["key"] = []byte(key)
				said := c.ask(path, body)
				require.Equal(t, !masked, strings.Contains(said, "hunter"), "%s of %s: %s", path, key, said)
			}
		}
	}
	c.put("/registry/configmaps/secrets/plain", "source:\n  kind: Secret\n  name: hunter\n", 0)
	found := c.ask("search", fields{"prefix": "", "text": []byte("hunt"), "in_values": true})
	require.Equal(t, []int{10, 1}, []int{strings.Count(found, "excerpt"), strings.Count(found, "hunter")}, found)
}

func TestConsoleSearchMatchesLiteralAndEscapedText(t *testing.T) {
	c := startConsole(t)
	for _, value := range []string{`C:\new\x64`, `C:\newd`, `C:\new`} {
		c.put(value, value, 0)
	}
	found := c.ask("search", fields{"prefix": "", "text": []byte(`C:\new\x64`), "in_values": true})
	require.Equal(t, 2, strings.Count(found, "excerpt"), found)
}
