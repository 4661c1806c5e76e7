package clusters

import (
	"context"
	"fmt"
	"net/http"
	"os/exec"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	. "etched.local/compat-tests/support/harness"
)

// missingLogFields are the fields that only etcd logs, by the start of the message. docs/compat.tsv lists them.
var missingLogFields = map[string][]string{
	"finished scheduled compaction":       {"hash"},
	"request stats":                       {"start time"},
	"prober detected unhealthy status":    {"round-tripper-name"},
	"leader failed to send out heartbeat": {"to"},
}

// compareLogs sets up a scenario on both servers, and repeats its action until the server has logged all messages.
// Then it compares their texts, levels and field names. These messages are searched for by etcd's FAQ, by OpenShift's log
// analyzer, runbooks and must-gather scripts, and by Rancher's troubleshooting guide.
func compareLogs(t *testing.T, scenario func(Kind) (s *Server, action func()), messages ...string) {
	t.Parallel()
	NeedsEtched(t)
	servers := map[Kind]*Server{}
	for _, kind := range []Kind{Etcd, Etched} {
		s, action := scenario(kind)
		for _, message := range messages {
			Within(t, time.Minute, fmt.Sprint(kind, ": ", message), func() bool {
				if len(s.Lines(message)) == 0 {
					action()
				}
				return len(s.Lines(message)) > 0
			})
		}
		s.Kill()
		servers[kind] = s
	}
	for _, message := range messages {
		etcdLines, etchedLine := servers[Etcd].Lines(message), servers[Etched].Lines(message)[0]
		require.Equal(t, []any{etcdLines[0]["msg"], etcdLines[0]["level"]}, []any{etchedLine["msg"], etchedLine["level"]})
		for field := range etcdLines[0] {
			isOptional := field == "error" || slices.ContainsFunc(etcdLines, func(line LogLine) bool { return line[field] == nil })
			if !isOptional && (etchedLine[field] == nil) != slices.Contains(missingLogFields[message], field) {
				t.Errorf("field %q: etcd logs %v, and etched %v", field, etcdLines[0], etchedLine)
			}
		}
	}
}

func TestLogsCompactionAndDefragLikeEtcd(t *testing.T) {
	compareLogs(t, func(kind Kind) (*Server, func()) {
		s := Start(t, kind, "--auto-compaction-retention=1s")
		c := client(t, s)
		_, err := c.Defragment(t.Context(), s.URL())
		require.NoError(t, err)
		return s, func() { put(t, c, "k", "v") }
	}, "starting auto periodic compaction", "completed auto periodic compaction", "compact tree index",
		"finished scheduled compaction", "storing new hash", "defragmenting", "finished defragmenting directory")
}

func probeHealth(t *testing.T, s *Server) { require.NotZero(t, HTTPStatus(s.URL()+"/health")) }

func TestLogsExceededQuotaLikeEtcd(t *testing.T) {
	compareLogs(t, func(kind Kind) (*Server, func()) {
		members := StartCluster(t, []Kind{kind, kind}).Members
		small, c := members[1], client(t, members[0])
		small.Stop(t)
		small.RestartWith(t, "--quota-backend-bytes=1")
		return small, func() {
			_, _ = c.Put(soon(t), "k", "v")
			probeHealth(t, small)
		}
	}, "message exceeded backend quota", "serving /health false due to an alarm")
}

func TestLogsUnreachablePeerLikeEtcd(t *testing.T) {
	compareLogs(t, func(kind Kind) (*Server, func()) {
		members := StartCluster(t, []Kind{kind, kind, kind}).Members
		lead(t, members, members[0])
		members[2].Kill()
		return members[0], func() {}
	}, "failed to reach the peer URL")
}

func TestLogsRestartLikeEtcd(t *testing.T) {
	compareLogs(t, func(kind Kind) (*Server, func()) {
		s := Start(t, kind)
		s.Stop(t)
		s.Restart(t)
		return s, func() {}
	}, "restarting local member")
}

func TestLogsLeaderChangesLikeEtcd(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	for _, kind := range []Kind{Etcd, Etched} {
		members := StartCluster(t, []Kind{kind, kind, kind}).Members
		lead(t, members, members[0])
		ids := fmt.Sprintf("raft.node: %x %%s leader %x at term", id(t, members[2]), id(t, members[0]))
		members[0].Kill()
		for _, verb := range []string{"elected", "lost"} {
			Within(t, time.Minute, fmt.Sprint(kind, ": ", verb), func() bool {
				return strings.Contains(members[2].Log(), fmt.Sprintf(ids, verb))
			})
		}
		killAll(members...)
	}
}

func TestLogsUnknownPeerLikeEtcd(t *testing.T) {
	compareLogs(t, func(kind Kind) (*Server, func()) {
		s := Start(t, kind)
		listed, err := client(t, s).MemberList(t.Context())
		require.NoError(t, err)
		return s, func() {
			for _, cluster := range []uint64{listed.Header.ClusterId, 1} {
				request, err := http.NewRequestWithContext(t.Context(), http.MethodGet, s.PeerURL()+"/raft/stream/message/1", nil)
				require.NoError(t, err)
				request.Header = http.Header{"X-Etcd-Cluster-Id": {fmt.Sprintf("%x", cluster)}, "X-Server-From": {"1"},
					"X-Server-Version": {"3.7.0"}, "X-Min-Cluster-Version": {"3.6.0"}}
				response, err := http.DefaultClient.Do(request)
				require.NoError(t, err)
				require.NoError(t, response.Body.Close())
			}
		}
	}, "failed to find remote peer in cluster", "request cluster ID mismatch")
}

//test:long
func TestLogsLostQuorumLikeEtcd(t *testing.T) {
	compareLogs(t, func(kind Kind) (*Server, func()) {
		members := StartCluster(t, []Kind{kind, kind}).Members
		c := client(t, members[0])
		members[1].Kill()
		return members[0], func() {
			ctx, cancel := context.WithTimeout(t.Context(), 9*time.Second)
			defer cancel()
			_, _ = c.Get(ctx, "k")
			probeHealth(t, members[0])
		}
	}, "waiting for ReadIndex response took too long", "timed out waiting for read index response", "request stats",
		"apply request took too long", "peer became inactive", "prober detected unhealthy status", "serving /health false; no leader")
}

//test:long
func TestLogsPausedLeaderLikeEtcd(t *testing.T) {
	compareLogs(t, func(kind Kind) (*Server, func()) {
		s := leader(t, StartCluster(t, []Kind{kind, kind}, "--election-timeout=5000").Members)
		return s, func() {
			// The leader runs and is paused for four heartbeats each.
			for _, next := range []syscall.Signal{syscall.SIGSTOP, syscall.SIGCONT} {
				signal(t, s, next)
				time.Sleep(400 * time.Millisecond)
			}
		}
	}, "leader failed to send out heartbeat")
}

//test:long
func TestLogsSlowDiskLikeEtcd(t *testing.T) {
	Needs(t, "root", "strace")
	compareLogs(t, func(kind Kind) (*Server, func()) {
		s := Start(t, kind)
		flags := fmt.Sprint("-fqq -e trace=fdatasync -e inject=fdatasync:delay_enter=1100000 -p ", s.Pid())
		c := client(t, s)
		Background(t, exec.Command("strace", strings.Fields(flags)...))
		return s, func() { _, _ = c.Put(t.Context(), "k", "v") }
	}, "slow fdatasync", "apply request took too long", "request stats")
}
