// Clients of the JSON gateway at a member without a quorum.
package clusters

import (
	"bufio"
	"encoding/base64"
	"fmt"
	"net"
	"net/http"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	. "etched.local/compat-tests/support/harness"
)

// sendJSON sends a request for a key, and does not wait for the response.
func sendJSON(t *testing.T, s *Server, path, key string) *net.TCPConn {
	t.Helper()
	var conn net.Conn
	var err error
	Eventually(t, "an open port", func() bool {
		conn, err = net.Dial("tcp", s.Client)
		return err == nil
	})
	t.Cleanup(func() { _ = conn.Close() })
	body := fmt.Sprintf(`{"key":%q,"serializable":true}`, base64.StdEncoding.EncodeToString([]byte(key)))
	_, err = fmt.Fprintf(conn, "POST /v3/%s HTTP/1.1\r\nHost: etcd\r\nContent-Length: %d\r\n\r\n%s", path, len(body), body)
	require.NoError(t, err)
	return conn.(*net.TCPConn)
}

func readHTTPStatus(t *testing.T, conn net.Conn) int {
	t.Helper()
	deadline, _ := soon(t).Deadline()
	require.NoError(t, conn.SetDeadline(deadline))
	response, err := http.ReadResponse(bufio.NewReader(conn), nil)
	require.NoError(t, err)
	return response.StatusCode
}

//test:long
func TestJSONWriteWaitingForQuorumIsCanceledOnDisconnect(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	cluster := PrepareCluster(t, []Kind{Etched, Etched})
	first, second := cluster.Members[0], cluster.Members[1]
	abandon := func(key string) {
		conn := sendJSON(t, first, "kv/put", key)
		require.NoError(t, conn.CloseWrite())
		assert.Equal(t, 499, readHTTPStatus(t, conn), key)
	}

	first.Launch(t, "--initial-cluster", cluster.Initial())
	require.NoError(t, sendJSON(t, first, "kv/put", "abandoned in the backlog").Close())
	write := sendJSON(t, first, "kv/put", "k")
	second.Launch(t, "--initial-cluster", cluster.Initial())
	require.Equal(t, http.StatusOK, readHTTPStatus(t, write))

	second.Kill()
	awaitImpairment(t, first, "no_leader")
	abandon("abandoned without a leader")

	first.Stop(t)
	first.Launch(t)
	awaitImpairment(t, first, "unpublished")
	write, renewal := sendJSON(t, first, "kv/put", "k"), sendJSON(t, first, "lease/keepalive", "")
	assert.Equal(t, http.StatusOK, readHTTPStatus(t, sendJSON(t, first, "kv/range", "k")))
	// This probe ends after the server's request timeout.
	require.NotZero(t, HTTPStatus(first.URL()+"/readyz"))
	abandon("abandoned after a restart")
	second.Launch(t)
	assert.Equal(t, http.StatusOK, readHTTPStatus(t, write))
	assert.Equal(t, http.StatusOK, readHTTPStatus(t, renewal))

	abandoned, err := client(t, first).Get(soon(t), "abandoned", clientv3.WithPrefix())
	require.NoError(t, err)
	assert.Empty(t, abandoned.Kvs)
}

func TestJSONUnlockRespondsOnHalfClosedConnection(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	member := StartCluster(t, []Kind{Etched, Etched}, StableLeader).Members[0]
	put(t, client(t, member), "lock/1", "")
	conn := sendJSON(t, member, "lock/unlock", "lock/1")
	require.NoError(t, conn.CloseWrite())
	require.Equal(t, http.StatusOK, readHTTPStatus(t, conn))
	remaining, err := client(t, member).Get(soon(t), "lock/1")
	require.NoError(t, err)
	require.Empty(t, remaining.Kvs)
}
