package api

import (
	"bufio"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net"
	"net/textproto"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	. "etched.local/compat-tests/support/harness"
)

// fieldsOf names the fields of `text`, which must be exactly one JSON object.
func fieldsOf(t testing.TB, text []byte) string {
	var object map[string]json.RawMessage
	require.NoError(t, json.Unmarshal(text, &object), "%d bytes", len(text))
	return strings.Join(slices.Sorted(maps.Keys(object)), ",")
}

// describeChunks describes a whole response without repeated lines. etcd sends the newline after a long message as a chunk
// of its own, which clients skip.
func describeChunks(c *Case, path, body string, headers ...string) string {
	conn, err := net.Dial("tcp", c.Server.Client)
	require.NoError(c, err)
	defer conn.Close()
	require.NoError(c, conn.SetDeadline(time.Now().Add(Deadline)))
	_, err = io.WriteString(conn, asked("POST "+path, append(headers, fmt.Sprint("Content-Length: ", len(body)))...)+body)
	require.NoError(c, err)
	reader := textproto.NewReader(bufio.NewReader(conn))
	status, err := reader.ReadLine()
	require.NoError(c, err)
	head, err := reader.ReadMIMEHeader()
	require.NoError(c, err)
	require.Equal(c, "chunked", head.Get("Transfer-Encoding"))
	lines := []string{status}
	for {
		length, err := reader.ReadLine()
		require.NoError(c, err)
		size, err := strconv.ParseUint(length, 16, 32)
		require.NoError(c, err)
		chunk := make([]byte, size+2)
		_, err = io.ReadFull(reader.R, chunk)
		require.NoError(c, err)
		require.Equal(c, "\r\n", string(chunk[size:]))
		switch {
		case size == 0:
			return strings.Join(slices.Compact(lines), "\n")
		case size > smallAnswer:
			lines = append(lines, "long "+fieldsOf(c, chunk))
		case size > 1:
			lines = append(lines, fmt.Sprintf("%s, ending in %q", fieldsOf(c, chunk), chunk[size-1]))
		}
	}
}

func TestJSONStreamsHaveTheChunksOfEtcd(t *testing.T) {
	OnBoth(t, func(c *Case) {
		c.Grant(7, 600)
		c.Put("a", strings.Repeat("v", 5000))
		const timeout = "Grpc-Timeout: 2S"
		c.Note("renewals", describeChunks(c, "/v3/lease/keepalive", strings.Repeat(`{"ID":7}`, 3)))
		c.Note("no renewals", describeChunks(c, "/v3/lease/keepalive", ""))
		c.Note("snapshot", describeChunks(c, "/v3/maintenance/snapshot", "{}"))
		c.Note("error after messages", describeChunks(c, "/v3/watch", `{"create_request":{"key":"YQ==","start_revision":1}}`, timeout))
	})
}

// describeMessage describes the frames of the next WebSocket message.
func describeMessage(c *Case, socket io.Reader) string {
	read := func(count uint64) (bytes []byte, number uint64) {
		bytes = make([]byte, count)
		_, err := io.ReadFull(socket, bytes)
		require.NoError(c, err)
		for _, b := range bytes {
			number = number<<8 | uint64(b)
		}
		return bytes, number
	}
	var message []byte
	var kinds []string
	for isLast := false; !isLast; {
		head, _ := read(2)
		length := uint64(head[1])
		if extended, found := map[uint64]uint64{126: 2, 127: 8}[length]; found {
			_, length = read(extended)
		}
		payload, _ := read(length)
		message = append(message, payload...)
		kinds = append(kinds, fmt.Sprint("opcode ", head[0]&0x7f))
		isLast = head[0]&0x80 != 0
	}
	return fmt.Sprintf("%s, ending in %q\n%s", fieldsOf(c, message), message[len(message)-1], slices.Compact(kinds))
}

func TestWebSocketMessagesHaveTheFramesOfEtcd(t *testing.T) {
	OnBoth(t, func(c *Case) {
		socket := speak(c, "/v3/watch")
		socket.say(`{"create_request":{"key":"aw==","range_end":"bA==","prev_kv":true}}`)
		c.Note("created", describeMessage(c, socket.conn.NetConn()))
		for i := range 4 {
			c.Put(fmt.Sprint("k", i), strings.Repeat("v", 60_000))
			c.Note("event", describeMessage(c, socket.conn.NetConn()))
		}
		deleteLargeKeys(c, c.KV)
		c.Note("long message", describeMessage(c, socket.conn.NetConn()))
	})
}
