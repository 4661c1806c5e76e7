package ctl

// The `trace` line of a slow request.

import (
	"context"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"etched.local/compat-tests/support/harness"
)

// slowDiskSource delays each fdatasync by 600 ms while the file $SLOW_DISK exists.
const slowDiskSource = `
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>
int fdatasync(int fd) {
	if (access(getenv("SLOW_DISK"), F_OK) == 0) usleep(600000);
	return syscall(SYS_fdatasync, fd);
}`

// traceOf returns the line about the request with this key, or nil.
func traceOf(s *harness.Server, operation, key string) harness.LogLine {
	for _, line := range s.Lines("trace") {
		if line.Text("operation") == operation && strings.Contains(line.Text("detail"), fmt.Sprintf("key:%q", key)) {
			return line
		}
	}
	return nil
}

// awaitTrace waits for that line, and checks that its steps add up and that one of them took at least so long.
func awaitTrace(t *testing.T, s *harness.Server, operation, key, step string, least time.Duration) (line harness.LogLine) {
	t.Helper()
	harness.Eventually(t, "the trace", func() bool { line = traceOf(s, operation, key); return line != nil })
	took := func(field string) time.Duration {
		duration, err := time.ParseDuration(line.Text(field))
		require.NoError(t, err, line)
		return duration
	}
	sum := took("queue") + took("quorum") + took("disk") + took("apply") + took("sending")
	assert.InDelta(t, took("duration"), sum, float64(time.Millisecond), line)
	assert.GreaterOrEqual(t, took(step), least, line)
	return line
}

func TestSlowReadWithoutAQuorumIsLoggedWithItsUserAndTheWait(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	members := harness.StartCluster(t, []harness.Kind{harness.Etched, harness.Etched}, harness.StableLeader, "--bcrypt-cost=4").Members
	const user = "ann\n\"x\x1b"
	addTeams(t, harness.ClientOf(t, members[0]), map[string]string{user: "k"})
	client := harness.ClientAs(t, user, user, members[0].Client)
	require.NoError(t, putBytes(t, client, "k", 1))
	members[1].Kill()
	ctx, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	_, err := client.Get(ctx, "k-slow")
	require.Error(t, err)
	line := awaitTrace(t, members[0], "range", "k-slow", "quorum", 100*time.Millisecond)
	assert.Equal(t, []string{"info", user, "0ns"}, []string{line.Text("level"), line.Text("user"), line.Text("disk")})
	assert.Contains(t, fmt.Sprint(line["steps"]), "'agreement among raft nodes before linearized reading'")
}

func TestSlowWriteNamesTheDiskThatDelayedIt(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	preload, marker := harness.Preload(t, slowDiskSource), t.TempDir()+"/slow"
	alone := harness.StartIn(t, harness.Etched, []string{preload, "SLOW_DISK=" + marker})
	cluster := harness.PrepareCluster(t, []harness.Kind{harness.Etched, harness.Etched}, harness.StableLeader)
	cluster.Members[0].SetEnv(preload, "SLOW_DISK="+marker)
	cluster.Begin(t)
	require.NoError(t, putBytes(t, harness.ClientOf(t, cluster.Members[1]), "ready", 1))
	require.NoError(t, os.WriteFile(marker, nil, 0o600))
	// The second member has a fast disk, and waits for the first.
	for s, step := range map[*harness.Server]string{alone: "disk", cluster.Members[0]: "disk", cluster.Members[1]: "quorum"} {
		require.NoError(t, putBytes(t, harness.ClientOf(t, s), "k", 1))
		line := awaitTrace(t, s, "put", "k", step, 400*time.Millisecond)
		assert.Contains(t, line.Text("remote"), "127.0.0.1:")
	}
}

func TestResponseThatIsNotReadIsLoggedAsSendingAndAFastOneNotAtAll(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	server := harness.Start(t, harness.Etched)
	client := harness.ClientOf(t, server)
	var fast string
	attempts := 0
	harness.Eventually(t, "a fast write and read", func() bool {
		attempts++
		fast = fmt.Sprint("fast", attempts)
		began := time.Now()
		require.NoError(t, putBytes(t, client, fast, 20_000))
		_, err := client.Get(t.Context(), fast)
		require.NoError(t, err)
		return time.Since(began) < 80*time.Millisecond
	})
	// The second response is large enough to be sent in chunks.
	for key, length := range map[string]int{"whole": 400_000, "chunked": 1_400_000} {
		require.NoError(t, putBytes(t, client, key, length))
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		conn := server.Dial(t, grpc.WithInitialWindowSize(1<<16))
		call, err := conn.NewStream(ctx, &grpc.StreamDesc{}, pb.KV_Range_FullMethodName)
		require.NoError(t, err)
		require.NoError(t, call.SendMsg(&pb.RangeRequest{Key: []byte(key)}))
		awaitTrace(t, server, "range", key, "sending", 100*time.Millisecond)
		cancel()
	}
	assert.Nil(t, traceOf(server, "put", fast))
	assert.Nil(t, traceOf(server, "range", fast))
}
