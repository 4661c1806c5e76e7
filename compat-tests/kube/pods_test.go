package kube

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etched.local/compat-tests/support/harness"
)

// patient has the timeouts of Milvus's etcd. With them, members keep their leader on a busy machine.
const patient = `--set-json=extraEnvVars=[{"name":"ETCD_HEARTBEAT_INTERVAL","value":"500"},` +
	`{"name":"ETCD_ELECTION_TIMEOUT","value":"2500"}]`

func TestAStoreOfTheChartGrowsFromOneMemberToThree(t *testing.T) {
	withPods(t, func(p *pods) {
		secure := []string{patient, clientTLS, peerTLS, "auth.rbac.rootPassword=secret", "backup.enabled=true"}
		p.apply(append(secure, "replicaCount=1")...)
		p.start(0)
		p.awaitReady(0)
		_, err := p.client("", "").Put(p.context(), "key", "of nobody")
		require.ErrorContains(t, err, "user name is empty")
		client := p.client("root", "secret")
		p.put(client, "alone")
		backup, folder := p.backUp()
		p.apply(append(secure, "replicaCount=3")...)
		p.start(1, 2)
		p.awaitReady(1, 2)
		p.put(client, "with "+podName(2))
		require.Len(t, need(client.MemberList(p.context())).Members, 3)
		harness.WithinSlowly(t, Deadline, "the last key is in the backup", func() bool {
			require.True(t, backup.run.Alive(), "the backup has ended")
			said, _ := exec.Command(harness.Binary("etchedutl"), "backup", "history", "with "+podName(2), "--from", filepath.Join(folder, "store")).Output()
			return len(said) > 0
		})
	})
}

//test:long
func TestAStoreOfTheChartSurvivesAnUpgradeAndALostVolume(t *testing.T) {
	withPods(t, func(p *pods) {
		p.apply(patient, "auth.rbac.rootPassword=secret")
		p.start(0, 1, 2)
		p.awaitReady(0, 1, 2)
		client := p.client("root", "secret")
		p.put(client, "before the upgrade")

		p.running[0].Kill()
		require.NoError(t, os.RemoveAll(p.volume(0)))
		p.start(0)
		p.awaitReady(0)
		p.put(client, "with a member that has replaced itself")

		p.apply(patient, "auth.rbac.rootPassword=secret", "initialClusterState=existing", "autoJoin=false")
		for _, number := range []int{2, 1, 0} {
			p.running[number].Stop(t)
			p.put(client, "without "+podName(number))
			p.start(number)
			p.awaitReady(number)
		}

		p.running[1].Stop(t)
		require.NoError(t, os.RemoveAll(p.volume(1)))
		p.start(1)
		select {
		case <-p.running[1].run.Exited():
			require.Contains(t, p.running[1].LogOfRun(), "has already been bootstrapped")
		case <-time.After(Deadline):
			t.Fatal("a member without its data runs")
		}
		for _, member := range need(client.MemberList(p.context())).Members {
			if member.Name == podName(1) {
				need(client.MemberRemove(p.context(), member.ID))
			}
		}
		p.add(client.MemberAdd, "http", 1)
		p.start(1)
		p.awaitReady(1)
		p.put(client, "with a new volume")
	})
}

//test:long
func TestAStoreOfTheChartShrinksAndGrowsAgain(t *testing.T) {
	withPods(t, func(p *pods) {
		values := []string{patient, "auth.rbac.rootPassword=secret", "replicaCount=2"}
		p.apply(values...)
		p.start(0, 1)
		p.awaitReady(0, 1)
		client := p.client("root", "secret")
		p.put(client, "with two")
		harness.Within(t, Deadline, "the removal", func() bool {
			list, err := client.MemberList(p.context())
			if err != nil {
				return false
			}
			for _, member := range list.Members {
				if member.Name == podName(1) {
					// The members may have been connected for too short a time.
					_, _ = client.MemberRemove(p.context(), member.ID)
				}
			}
			return len(list.Members) == 1
		})
		p.running[1].Kill()
		require.NoError(t, os.RemoveAll(p.volume(1)))
		p.apply(append(values, "initialClusterState=existing")...)
		p.start(1)
		harness.Within(t, Deadline, "the advice", func() bool { return strings.Contains(p.running[1].LogOfRun(), "etcdctl member add") })
		p.add(client.MemberAddAsLearner, "http", 1)
		p.awaitReady(1)
		p.put(client, "with two again")
	})
}

// Argo CD and `helm template` check nothing, and do not change `new` to `existing`.
//
//test:long
func TestMembersThatAreAddedByTheirNumberAloneMakeNoSecondStore(t *testing.T) {
	withPods(t, func(p *pods) {
		p.apply(patient, "auth.rbac.create=false", "replicaCount=1")
		p.start(0)
		p.awaitReady(0)
		p.apply(patient, "auth.rbac.create=false", "replicaCount=3", "autoJoin=false")
		p.start(1, 2)
		for _, number := range []int{1, 2} {
			select {
			case <-p.running[number].run.Exited():
				require.Contains(t, p.running[number].LogOfRun(), "another cluster already runs")
			case <-time.After(Deadline):
				t.Fatalf("%s runs", podName(number))
			}
		}
		p.put(p.client("", ""), "still alone")
	})
}

// add tells the cluster of a member that will start, and returns its ID.
func (p *pods) add(
	call func(context.Context, []string) (*clientv3.MemberAddResponse, error), scheme string, number int,
) (id uint64) {
	p.Helper()
	peer := fmt.Sprintf("%s://%s.%s-headless.default.svc.cluster.local:2380", scheme, podName(number), fullName)
	harness.Within(p, Deadline, "the cluster takes another member", func() bool {
		answer, err := call(p.context(), []string{peer})
		if err != nil {
			// The other members may have been connected for too short a time.
			require.True(p, strings.Contains(err.Error(), "unhealthy cluster"), "%v", err)
			return false
		}
		id = answer.Member.ID
		return true
	})
	return id
}
