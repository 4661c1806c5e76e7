package clusters

import (
	"crypto/rand"
	"fmt"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	. "etched.local/compat-tests/support/harness"
)

// Each member checks its own quota for all entries that it applies, even if no client uses this member.
func TestAMemberWhoseOwnQuotaIsUsedUpRaisesNoSpace(t *testing.T) {
	t.Parallel()
	for _, kind := range []Kind{Etcd, Etched} {
		t.Run(string(kind), func(t *testing.T) {
			t.Parallel()
			members := StartCluster(t, []Kind{Etcd, Etcd, kind}, StableLeader).Members
			small := members[2]
			small.Stop(t)
			small.RestartWith(t, "--quota-backend-bytes", fmt.Sprint(1<<20))
			// Random, because etched compresses values.
			value, writer := make([]byte, 100<<10), client(t, members[0])
			_, _ = rand.Read(value)
			Within(t, 30*time.Second, "an alarm", func() bool {
				_, _ = writer.Put(soon(t), fmt.Sprint(time.Now()), string(value))
				return len(alarms(t, members[0])) > 0
			})
			raised := alarms(t, members[0])
			if len(raised) != 1 || raised[0].MemberID != id(t, small) || raised[0].Alarm != pb.AlarmType_NOSPACE {
				t.Errorf("alarms: %v, want NOSPACE of %x", raised, id(t, small))
			}
		})
	}
}
