package clusters

import (
	"crypto/rand"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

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

// The quota counts at least half of the keys' size. Keys without values come closest to that bound.
//
// ETCHED_OLD_BIN names the program of an earlier release.
func TestNearlyFullDatabaseOfAnEarlierReleaseGetsNoAlarmFromTheUpgrade(t *testing.T) {
	t.Parallel()
	Needs(t, "$ETCHED_OLD_BIN")
	const quota = 4_000_000
	quotaFlag := func(bytes int) string { return fmt.Sprint("--quota-backend-bytes=", bytes) }
	for name, format := range map[string]string{
		"short":      "/locks/%x",
		"kubernetes": "/registry/events/kube-system/kube-controller-manager-control-plane-1.%016x",
		"long":       "/registry/monitoring.example.com/servicemonitors/production-eu-west-1-observability/kube-prometheus-stack-kube-controller-manager-%010d",
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := Start(t, Kind("etched_old"), quotaFlag(quota))
			keys := 0
			write := func(kv pb.KVClient) error {
				txn := TxnOf()
				for range 100 {
					keys++
					txn.Success = append(txn.Success, OpPut(fmt.Sprintf(format, keys), ""))
				}
				_, err := kv.Txn(t.Context(), txn)
				return err
			}
			fill := func() {
				var err error
				for kv := pb.NewKVClient(s.Dial(t)); err == nil; {
					err = write(kv)
				}
				require.ErrorContains(t, err, "database space exceeded")
			}
			// A record counts in full until it is stored, so the first alarms come early. A defragmentation stores it.
			for before := -quota; keys-before > keys/100; {
				before = keys
				fill()
				_, err := pb.NewMaintenanceClient(s.Dial(t)).Defragment(t.Context(), &pb.DefragmentRequest{})
				require.NoError(t, err)
				Eventually(t, "the alarm", func() bool { return len(alarms(t, s)) > 0 })
				_, err = client(t, s).AlarmDisarm(t.Context(), &clientv3.AlarmMember{})
				require.NoError(t, err)
			}
			t.Logf("%d keys fill the quota", keys)

			for _, kind := range []Kind{s.Kind, Etched} {
				s.Stop(t)
				s.Kind = kind
				s.RestartWith(t, quotaFlag(quota+quota/20))
				require.NoError(t, write(pb.NewKVClient(s.Dial(t))), kind)
				require.Empty(t, alarms(t, s), kind)
			}
		})
	}
}
