package console

import (
	"encoding/json"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	. "etched.local/compat-tests/support/harness"
)

func TestTheMembersOfTheConsoleHaveTheFieldsOfAllReleases(t *testing.T) {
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

func TestTheCommandsOfThePageNameTheEndpoints(t *testing.T) {
	require.Contains(t, startConsole(t).ask("about", fields{}), `"etcdctl":"ETCDCTL_ENDPOINTS=http://`)
}
