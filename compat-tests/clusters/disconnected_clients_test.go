// JSON writes whose clients have closed their connections. A half-closed connection looks the same to the server, and lets
// a test read the response.
package clusters

import (
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"os"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	. "etched.local/compat-tests/support/harness"
)

// statusCanceled is the gateway's status for the gRPC code Canceled.
const statusCanceled = 499

type jsonObject = map[string]any

// postJSON sends a request on a new connection, and does not wait for the response.
func postJSON(t *testing.T, s *Server, path, token string, request jsonObject) *net.TCPConn {
	t.Helper()
	body, err := json.Marshal(request)
	require.NoError(t, err)
	conn, err := net.Dial("tcp", s.Client)
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	headers := fmt.Sprintf("Host: etcd\r\nContent-Length: %d\r\n", len(body))
	if token != "" {
		headers += "Authorization: " + token + "\r\n"
	}
	_, err = fmt.Fprintf(conn, "POST /v3/%s HTTP/1.1\r\n%s\r\n%s", path, headers, body)
	require.NoError(t, err)
	return conn.(*net.TCPConn)
}

func postJSONAndClose(t *testing.T, s *Server, path, token string, request jsonObject) net.Conn {
	t.Helper()
	conn := postJSON(t, s, path, token, request)
	require.NoError(t, conn.CloseWrite())
	return conn
}

// stopProcess returns when SIGSTOP has taken effect.
func stopProcess(t *testing.T, s *Server) {
	t.Helper()
	signal(t, s, syscall.SIGSTOP)
	Eventually(t, "a stopped process", func() bool {
		status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", s.Pid()))
		return err == nil && strings.Contains(string(status), "(stopped)")
	})
}

func TestPausedMemberDropsJSONWritesOfDisconnectedClients(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members := StartCluster(t, threeEtched, StableLeader).Members
	lead(t, members, members[0])
	paused, key := members[2], []byte("k")
	s := dialServices(t, paused)
	mustCall(t, soon(t), s.LeaseGrant, &pb.LeaseGrantRequest{ID: 1, TTL: 600})
	written := mustCall(t, soon(t), s.Put, &pb.PutRequest{Key: key, Lease: 1}).Header.Revision

	stopProcess(t, paused)
	writes := map[string]net.Conn{}
	for path, request := range map[string]jsonObject{
		"kv/put":          {"key": key, "value": make([]byte, 24<<10)}, // more than the server reads in one turn
		"kv/deleterange":  {"key": key},
		"kv/txn":          {"success": []jsonObject{{"request_put": jsonObject{"key": key}}}},
		"lease/revoke":    {"ID": 1},
		"lock/unlock":     {"key": key},
		"election/resign": {"leader": jsonObject{"key": key, "rev": written}},
	} {
		writes[path] = postJSONAndClose(t, paused, path, "", request)
	}
	read := postJSONAndClose(t, paused, "kv/range", "", jsonObject{"key": key, "serializable": true})
	awaited := postJSON(t, paused, "lease/grant", "", jsonObject{"TTL": 600})
	// The length of the pause is what counts: it is above half of the election timeout.
	time.Sleep(2 * time.Second)
	signal(t, paused, syscall.SIGCONT)

	for path, conn := range writes {
		assert.Equal(t, statusCanceled, readHTTPStatus(t, conn), path)
	}
	assert.Equal(t, http.StatusOK, readHTTPStatus(t, read))
	assert.Equal(t, http.StatusOK, readHTTPStatus(t, awaited))
	require.Equal(t, written, mustCall(t, soon(t), s.Range, &pb.RangeRequest{Key: key}).Header.Revision)
	WithinSlowly(t, time.Minute, "a response on a half-closed connection", func() bool {
		return readHTTPStatus(t, postJSONAndClose(t, paused, "kv/put", "", jsonObject{"key": key})) == http.StatusOK
	})
}

func TestQueuedJSONWriteIsDroppedOnDisconnect(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	// With this limit, large writes share 32 MiB.
	server := StartIn(t, Etched, []string{"GOMEMLIMIT=256MiB"})
	s := dialServices(t, server)
	put := func(key string) jsonObject { return jsonObject{"key": []byte(key), "value": make([]byte, 128<<10)} }
	require.Equal(t, http.StatusOK, readHTTPStatus(t, postJSONAndClose(t, server, "kv/put", "", put("prompt"))))

	// Nothing shows that the uploads are ahead in the queue, so a write that overtakes them is tried again.
	var key string
	var awaited net.Conn
	WithinSlowly(t, time.Minute, "a canceled write", func() bool {
		for range 48 {
			upload, err := net.Dial("tcp", server.Client)
			require.NoError(t, err)
			defer upload.Close()
			_, err = fmt.Fprintf(upload, "POST /v3/kv/put HTTP/1.1\r\nHost: etcd\r\nContent-Length: %d\r\n\r\n{", 1<<20)
			require.NoError(t, err)
		}
		key += "k"
		awaited = postJSON(t, server, "kv/put", "", put("awaited"))
		return readHTTPStatus(t, postJSONAndClose(t, server, "kv/put", "", put(key))) == statusCanceled
	})
	require.Equal(t, http.StatusOK, readHTTPStatus(t, awaited))
	require.Empty(t, mustCall(t, soon(t), s.Range, &pb.RangeRequest{Key: []byte(key)}).Kvs)
}

func TestJSONUnlockWaitingForTokenIsCanceledOnDisconnect(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	c := startLaggingCluster(t)
	root := c.follower.enableAuth(t)
	c.lag(t, root)
	token := mustCall(t, soon(t), c.leader.Authenticate, &pb.AuthenticateRequest{Name: "root", Password: "secret"}).Token
	awaited := postJSON(t, c.members[2], "kv/put", token, jsonObject{"key": []byte("awaited")})
	unlock := postJSONAndClose(t, c.members[2], "lock/unlock", token, jsonObject{"key": []byte("k")})
	require.Equal(t, statusCanceled, readHTTPStatus(t, unlock))
	c.narrow(0)
	require.Equal(t, http.StatusOK, readHTTPStatus(t, awaited))
	require.Len(t, mustCall(t, root, c.follower.Range, &pb.RangeRequest{Key: []byte("k")}).Kvs, 1)
}

func TestJSONWriteOfDisconnectedClientIsNotReproposed(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	c := startLaggingCluster(t)
	key := []byte("late")
	c.narrow(3000)
	write := postJSONAndClose(t, c.members[2], "kv/put", "", jsonObject{"key": key, "value": make([]byte, 20_000)})
	Eventually(t, "a proposal", func() bool { return Metric(t, c.members[2], "etcd_server_proposals_pending") > 0 })
	lead(t, c.members[:2], c.members[1])
	require.Equal(t, statusCanceled, readHTTPStatus(t, write))
	c.narrow(0)
	mustCall(t, soon(t), c.follower.Put, &pb.PutRequest{Key: []byte("k")})
	require.Empty(t, mustCall(t, soon(t), c.follower.Range, &pb.RangeRequest{Key: key}).Kvs)
}
