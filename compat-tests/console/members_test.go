package console

import (
	"context"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	. "etched.local/compat-tests/support/harness"
)

func TestConsoleShowsExportedCondition(t *testing.T) {
	NeedsEtched(t)
	s := Start(t, Etched)
	c := startConsoleAt(t, s)
	shows := func() bool { return strings.Contains(c.ask("members", fields{}), `"id":"file-gone"`) }
	require.False(t, shows())
	database := filepath.Join(s.DataDir, "member", "snap", "db")
	require.NoError(t, os.Rename(database, database+".moved"))
	WithinSlowly(t, time.Minute, "the finding", shows)
	require.NoError(t, os.Rename(database+".moved", database))
	WithinSlowly(t, time.Minute, "the end of the finding", func() bool { return !shows() })
}

func TestConsoleAddsNoLoadToSlowMembers(t *testing.T) {
	NeedsEtched(t)
	members := StartCluster(t, []Kind{Etched, Etched, Etched}, StableLeader).Members
	c := startConsoleAt(t, members[0])
	statusCalls := func() int {
		answer := must(http.Get(members[2].URL() + "/metrics"))
		defer answer.Body.Close()
		counter := regexp.MustCompile(`grpc_server_started_total\{grpc_method="Status"\S* (\d+)`)
		return must(strconv.Atoi(string(counter.FindSubmatch(must(io.ReadAll(answer.Body)))[1])))
	}
	const samples = 4
	before := statusCalls()
	var pausing sync.WaitGroup
	ctx, stop := context.WithCancel(t.Context())
	pausing.Go(func() {
		for ctx.Err() == nil {
			_ = syscall.Kill(members[2].Pid(), syscall.SIGSTOP)
			time.Sleep(200 * time.Millisecond)
			_ = syscall.Kill(members[2].Pid(), syscall.SIGCONT)
			time.Sleep(20 * time.Millisecond)
		}
	})
	for range samples {
		c.ask("members", fields{})
	}
	stop()
	pausing.Wait()
	require.LessOrEqual(t, statusCalls()-before, 2*samples)
}

func TestConsoleCommandsIncludeEndpoints(t *testing.T) {
	require.Contains(t, startConsole(t).ask("about", fields{}), `"etcdctl":"ETCDCTL_ENDPOINTS=http://`)
}
