package console

import (
	"context"
	"encoding/json"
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

func TestConsoleMembersResponseKeepsReleasedFields(t *testing.T) {
	c := startConsole(t)
	var answer, member fields
	WithinSlowly(t, time.Minute, "a status and metrics", func() bool {
		require.NoError(t, json.Unmarshal([]byte(c.ask("members", fields{})), &answer))
		for _, one := range answer["members"].([]any) {
			member = one.(fields)
		}
		return member["status"] != nil && member["metrics"] != nil
	})
	has := func(object any, names string) fields {
		for name := range strings.FieldsSeq(names) {
			require.Contains(t, object, name)
		}
		return object.(fields)
	}
	has(answer, "cluster_id members alarms revision report")
	has(member, "id name urls is_learner is_read responds error is_denied")
	status := has(member["status"], "version is_leader has_leader revision database_bytes used_bytes quota_bytes applied_index answer_millis")
	metrics := has(member["metrics"], "is_etched has_leader peers is_repairing repairs syncs calls slow_watchers clients certificates failed_reloads")
	require.NotEmpty(t, answer["cluster_id"])
	require.Equal(t, []any{true, true, false}, []any{status["is_leader"], metrics["has_leader"], member["is_denied"]})
}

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
