package proxies

import (
	"io"
	"net/http"
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// A fixed buffer costs a distant client many round trips.
func TestHTTP1ReceiveBuffersAreFixedOnlyWithManySenders(t *testing.T) {
	if _, err := exec.LookPath("ss"); err != nil {
		t.Skip("[needs iproute2]")
	}
	// This limit allows 12 buffers that the kernel tunes. A fixed one has 200 KiB.
	server := limitedServer(t, "200MiB")
	for range 14 {
		client := http.Client{Transport: &http.Transport{}, Timeout: longTimeout}
		defer client.CloseIdleConnections()
		response, err := client.Post(server.URL()+"/v3/kv/range", "application/json", strings.NewReader(strings.Repeat(" ", 100_000)+`{"key":"YQ=="}`))
		require.NoError(t, err)
		_, err = io.Copy(io.Discard, response.Body)
		require.NoError(t, err)
		require.NoError(t, response.Body.Close())
	}
	sockets, err := exec.Command("ss", "-tmn", "src", strings.TrimPrefix(server.URL(), "http://")).Output()
	require.NoError(t, err)
	require.Equal(t, 2, strings.Count(string(sockets), ",rb204800,"), "%s", sockets)
}
