package clusters

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	. "etched.local/compat-tests/support/harness"
)

func TestALearnerOfEtcdIsTakenOverAndPromoted(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	cluster := StartCluster(t, []Kind{Etcd})
	first := cluster.Members[0]
	c := client(t, first)
	for number := range 100 {
		put(t, c, fmt.Sprint("k", number%30), fmt.Sprint("v", number))
	}
	learner := cluster.Prepare(t, Etcd)
	added, err := c.MemberAddAsLearner(soon(t), []string{learner.PeerURL()})
	require.NoError(t, err)
	cluster.Join(t, learner)
	holds := func(key string) {
		t.Helper()
		Within(t, Deadline, key+" at the learner", func() bool {
			answer, err := client(t, learner).Get(soon(t), key, clientv3.WithSerializable())
			return err == nil && len(answer.Kvs) == 1
		})
	}
	holds("k29")
	learner.Stop(t)
	put(t, c, "without", "1")
	learner.Kind = Etched
	learner.Restart(t)
	holds("without")
	list, err := c.MemberList(soon(t))
	if err != nil || len(list.Members) != 2 {
		t.Fatal(list, err)
	}
	for _, member := range list.Members {
		if member.IsLearner != (member.ID == added.Member.ID) {
			t.Errorf("before the promotion: %v", member)
		}
	}
	if now := id(t, learner); now != added.Member.ID {
		t.Errorf("learner %x is %x now", added.Member.ID, now)
	}
	Within(t, Deadline, "a promotion", func() bool {
		_, err := c.MemberPromote(soon(t), added.Member.ID)
		return err == nil
	})
	put(t, client(t, learner), "with", "1")
	get(t, c, "with", "1")
	sameHash(t, cluster.Members)
}
