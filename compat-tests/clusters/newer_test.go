package clusters

import (
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	. "etched.local/compat-tests/support/harness"
)

// etcd38 is the release after the one whose behaviour etched has.
const etcd38 Kind = "etcd-3.8"

// A cluster has the version of its oldest member.
func TestAClusterWithEtcd38RisesWhenTheLastOlderMemberLeavesAndTakesOneBackAfterADowngrade(t *testing.T) {
	Needs(t, string(etcd38))
	t.Parallel()
	for _, kind := range []Kind{Etcd, Etched} {
		t.Run(string(kind), func(t *testing.T) {
			t.Parallel()
			cluster := StartCluster(t, []Kind{kind, etcd38, etcd38}, "--strict-reconfig-check=false")
			old, newer := cluster.Members[0], cluster.Members[1:]
			stored(t, cluster.Members, "3.7.0")
			lead(t, cluster.Members, old)
			put(t, client(t, old), "a", "1")
			lead(t, cluster.Members, newer[0])
			put(t, client(t, old), "b", "2")
			sameHash(t, cluster.Members)

			c, number := client(t, newer[0]), id(t, old)
			Within(t, 20*time.Second, "the removal", func() bool {
				_, err := c.MemberRemove(soon(t), number)
				return err == nil
			})
			old.Kill()
			stored(t, newer, "3.8.0")

			next := cluster.Prepare(t, kind)
			add := func() uint64 {
				t.Helper()
				var added uint64
				Within(t, 20*time.Second, "the addition", func() bool {
					answer, err := c.MemberAddAsLearner(soon(t), []string{next.PeerURL()})
					if err == nil {
						added = answer.Member.ID
					}
					return err == nil
				})
				// The new member may ask either of them, so both must have applied the addition.
				sameMembers(t, newer)
				return added
			}
			learner := add()
			initial := cluster.Initial(old) + "," + next.Name() + "=" + next.PeerURL()
			log := next.Refused(t, "--initial-cluster", initial, "--initial-cluster-state=existing")
			if !strings.Contains(log, "incompatible with current running cluster") {
				t.Errorf("a member of 3.7 in a cluster of 3.8:\n%s", log)
			}
			if _, err := c.MemberRemove(soon(t), learner); err != nil {
				t.Fatal(err)
			}

			downgrade := func(action pb.DowngradeRequest_DowngradeAction) {
				t.Helper()
				request := &pb.DowngradeRequest{Action: action, Version: "3.7"}
				if _, err := pb.NewMaintenanceClient(newer[0].Dial(t)).Downgrade(soon(t), request); err != nil {
					t.Fatal(err)
				}
			}
			downgrade(pb.DowngradeRequest_ENABLE)
			stored(t, newer, "3.7.0")
			learner = add()
			// A member without data joins no cluster while a downgrade is under way. The version does not rise when it is
			// cancelled, because the new member cannot be asked for its own.
			downgrade(pb.DowngradeRequest_CANCEL)
			cluster.Join(t, next, old)
			Within(t, 20*time.Second, "a promotion", func() bool {
				_, err := c.MemberPromote(soon(t), learner)
				return err == nil
			})
			put(t, client(t, newer[0]), "c", "3")
			sameHash(t, append(newer, next))
		})
	}
}

// etcd 3.8.0-alpha.0 ends on requests of etcd 3.5, also in a cluster of etcd. So it gets a snapshot instead.
func TestAMemberOfEtcd38JoinsAClusterThatWasConvertedFromEtcd35(t *testing.T) {
	Needs(t, string(etcd38))
	t.Parallel()
	NeedsEtched(t)
	cluster := StartCluster(t, []Kind{"etcd-3.5", "etcd-3.5"})
	put(t, client(t, cluster.Members[0]), "a", "1")
	for _, member := range cluster.Members {
		member.Stop(t)
		member.Kind = Etched
	}
	RestartAll(t, cluster.Members)
	c, next, learner := client(t, cluster.Members[0]), cluster.Prepare(t, etcd38), uint64(0)
	Within(t, 20*time.Second, "the addition", func() bool {
		answer, err := c.MemberAddAsLearner(soon(t), []string{next.PeerURL()})
		if err == nil {
			learner = answer.Member.ID
		}
		return err == nil
	})
	sameMembers(t, cluster.Members)
	cluster.Join(t, next)
	Within(t, 20*time.Second, "a promotion", func() bool {
		_, err := c.MemberPromote(soon(t), learner)
		return err == nil
	})
	put(t, c, "b", "2")
	sameHash(t, cluster.Members)
}
