package clusters

import (
	"cmp"
	"crypto/rand"
	"os"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	. "etched.local/compat-tests/support/harness"
)

// exceedQuota restarts a member with a small quota, and writes until it has raised its alarm.
func exceedQuota(t *testing.T, small *Server) {
	small.Stop(t)
	small.RestartWith(t, "--quota-backend-bytes=1000000")
	writer, value := client(t, small), make([]byte, 100_000)
	Within(t, 30*time.Second, "an alarm", func() bool {
		_, _ = rand.Read(value)
		_, _ = writer.Put(soon(t), "key", string(value))
		return len(alarms(t, small)) > 0
	})
}

func TestManualAlarmSurvivesRestartAndAutoDisarm(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	members := StartCluster(t, []Kind{Etched, Etched, Etched}).Members
	exceedQuota(t, members[2])
	raised := &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: id(t, members[0]), Alarm: pb.AlarmType_NOSPACE}
	_, err := pb.NewMaintenanceClient(members[0].Dial(t)).Alarm(soon(t), raised)
	require.NoError(t, err)
	members[0].Stop(t)
	members[0].Restart(t)
	require.Len(t, alarms(t, members[0]), 2)
	members[2].Stop(t)
	members[2].Restart(t)
	Within(t, time.Minute, "the end of an alarm", func() bool { return len(alarms(t, members[0])) < 2 })
	remaining := alarms(t, members[0])
	require.Len(t, remaining, 1)
	require.Equal(t, raised.MemberID, remaining[0].MemberID)
}

func TestMemberCatchesUpOnManyWritesWithoutSnapshot(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	members := StartCluster(t, []Kind{Etched, Etched, Etched}, StableLeader).Members
	lead(t, members, members[0])
	put(t, client(t, members[2]), "before", "v")
	members[2].Stop(t)
	writer := client(t, members[0])
	writes, err := strconv.Atoi(cmp.Or(os.Getenv("ETCHED_MISSED_WRITES"), "7000"))
	require.NoError(t, err)
	key, value := strings.Repeat("k", 32), strings.Repeat("v", 256)
	var writers sync.WaitGroup
	for range 100 {
		writers.Go(func() {
			for range writes / 100 {
				if _, err := writer.Put(t.Context(), key, value); err != nil {
					t.Error(err)
				}
			}
		})
	}
	writers.Wait()
	members[2].Restart(t)
	sameHash(t, members)
	require.False(t, hasSnapshot(members[2]))
}

func TestRemovedMemberAlarmIsCleared(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	members := StartCluster(t, []Kind{Etched, Etcd, Etched}, StableLeader, "--strict-reconfig-check=false").Members
	lead(t, members, members[1])
	exceedQuota(t, members[2])
	_, err := client(t, members[1]).MemberRemove(soon(t), id(t, members[2]))
	require.NoError(t, err)
	Within(t, time.Minute, "the end of the alarm", func() bool { return len(alarms(t, members[1])) == 0 })
	put(t, client(t, members[1]), "key", "after")
}
