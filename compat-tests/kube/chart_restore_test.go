package kube

import (
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etched.local/compat-tests/support/harness"
)

const fromSnapshot = "restore.snapshot=/restore/saved.db,restore.volume.persistentVolumeClaim.claimName=snapshots"

// restores are values for the first step of a restore, one for each kind of source.
var restores = [][]string{
	{"restore.name=a,restore.run=true,backup.enabled=true,restore.revision=2"},
	{"restore.name=b,restore.run=true,restore.place=s3://bucket,restore.at=2026-12-24T10:42:00Z,restore.existingSecret=given",
		"restore.bumpRevision=0,backup.extraEnvVars[0].name=A,backup.extraVolumes[0].name=more,backup.extraVolumes[0].secret.secretName=given",
		"backup.extraVolumeMounts[0].name=more,backup.extraVolumeMounts[0].mountPath=/more"},
	{"restore.name=the-longest-name,restore.run=true,fullnameOverride=the-longest-name-that-the-objects-of-a-store-can-have",
		fromSnapshot, "restore.initContainers[0].name=first,restore.initContainers[0].image=given"},
}

//test:long
func TestHelmChartRestoresFromBackupAndSnapshot(t *testing.T) {
	withPods(t, func(p *pods) {
		values := []string{patient, "auth.rbac.rootPassword=secret", "backup.enabled=true"}
		p.apply(values...)
		p.start(0, 1, 2)
		p.awaitReady(0, 1, 2)
		client := p.client("root", "secret")
		backup, folder := p.backUp()
		p.put(client, "in the backup")
		want := need(client.Get(p.context(), "in the backup")).Header
		harness.Within(t, Deadline, "the backup has the key", func() bool { return p.isBackedUp(folder, want.Revision) })
		p.put(client, "in the snapshot")
		require.NoError(t, os.Mkdir(filepath.Join(p.dir, "snapshots"), 0o755))
		output, err := exec.Command(harness.Binary("etcdctl"), "--endpoints=http://"+podAddress(0)+":2379", "--user=root:secret",
			"--dial-timeout=60s", "snapshot", "save", filepath.Join(p.dir, "snapshots", "saved.db")).CombinedOutput()
		require.NoError(t, err, "%s", output)
		p.put(client, "lost")
		backup.Stop(t)

		p.restore(append(values, "restore.name=first", fmt.Sprint("restore.revision=", want.Revision)))
		p.expectKeys("in the backup")
		current := need(p.client("root", "secret").Get(p.context(), "in the backup")).Header
		require.Greater(t, current.Revision, int64(1_000_000_000))
		require.NotEqual(t, want.ClusterId, current.ClusterId)

		p.restore(append(values, "restore.name=second", fromSnapshot))
		p.expectKeys("in the backup", "in the snapshot")

		// The values of the restore stay, and a restart does not restore again.
		need(p.client("root", "secret").Put(p.context(), "later", ""))
		p.kill()
		p.start(0, 1, 2)
		p.expectKeys("in the backup", "in the snapshot", "later")
	})
}

// isBackedUp is whether the backup in this folder has a revision.
func (p *pods) isBackedUp(folder string, revision int64) bool {
	return exec.Command(harness.Binary("etchedutl"), "backup", "restore", "--from", filepath.Join(folder, "store"),
		fmt.Sprint("--revision=", revision), "--data-dir", p.TempDir()).Run() == nil
}

func (p *pods) kill() {
	for _, member := range p.running {
		member.Kill()
	}
}

// restore does both steps with these values, and what Kubernetes does after each.
func (p *pods) restore(values []string) {
	p.Helper()
	p.apply(slices.Concat(values, []string{"restore.run=true"})...)
	require.EqualValues(p, 0, at(chosen(p, p.objects, "StatefulSet", fullName), "spec", "replicas"))
	require.EqualValues(p, 0, at(chosen(p, p.objects, "Deployment", fullName+"-backup"), "spec", "replicas"))
	p.kill()
	for _, object := range p.objects {
		if textAt(object, "kind") != "Job" {
			continue
		}
		job := p.launch(textAt(object, "metadata", "name"), p.tool(object, p.TempDir()))
		select {
		case <-job.run.Exited():
			require.True(p, job.run.State().Success(), job.Log())
			p.Logf("%s: %s", textAt(object, "metadata", "name"), job.log.Tail(1))
		case <-time.After(Deadline):
			p.Fatal("a Job does not end")
		}
	}
	p.apply(values...)
	require.EqualValues(p, podsMax, at(chosen(p, p.objects, "StatefulSet", fullName), "spec", "replicas"))
	p.start(0, 1, 2)
}

// expectKeys waits for all members, and checks that the store has exactly these keys.
func (p *pods) expectKeys(want ...string) {
	p.Helper()
	p.awaitReady(0, 1, 2)
	var keys []string
	for _, pair := range need(p.client("root", "secret").Get(p.context(), "", clientv3.WithPrefix())).Kvs {
		keys = append(keys, string(pair.Key))
	}
	require.Equal(p, want, keys)
}

//test:long
func TestHelmStartsMembersOnlyOnCompleteRestoreOrOldData(t *testing.T) {
	Plain.OnEtched(t, func(c *Case) {
		const reuse = "--reuse-values"
		c.helmDoes("install")
		c.setMembers(true, false, false)
		c.helmRefuses("would start with different data", "upgrade", "restore.name=a")
		c.helmRefuses("a restore cannot change this number", "upgrade", "restore.name=a,restore.run=true,replicaCount=1", fromSnapshot)

		c.helmDoes("upgrade", "restore.name=a,restore.run=true", fromSnapshot)
		c.Must(http.StatusOK, http.MethodDelete, c.Path("v1", "pods"), nil)
		c.finishJobs("a", 0, 2)
		c.helmRefuses("store-etcd-restore-a-1 has not succeeded", "upgrade", reuse, "restore.run=false")
		c.helmDoes("upgrade", reuse, "restore.run=false,restore.name=")
		c.expectDataDir("/var/lib/etcd/data")

		// The volume of one member is lost.
		claim := c.Path("v1", "persistentvolumeclaims", "data-"+podName(1))
		c.Must(http.StatusOK, http.MethodPatch, claim, patch{mergePatch, `{"metadata":{"finalizers":null}}`})
		c.Must(http.StatusOK, http.MethodDelete, claim, nil)
		c.helmDoes("upgrade", reuse, "restore.name=b,restore.run=true", fromSnapshot)
		c.finishJobs("b", 0, 1, 2)
		c.helmDoes("upgrade", reuse, "restore.run=false")
		require.Empty(c, textAt(c.Get(claim), "metadata", "deletionTimestamp"))
		c.expectDataDir("/var/lib/etcd/data-b")
		c.expectCluster(3, "existing")

		c.helmRefuses(`under the name "b"`, "upgrade")
		c.helmRefuses("Use a different name for a new restore", "upgrade", reuse, "restore.run=true")
		c.helmDoes("upgrade", "restore.name=b")
	})
}

// finishJobs says that the Jobs of a restore have succeeded for these members.
func (c *Case) finishJobs(name string, numbers ...int) {
	c.Helper()
	for _, number := range numbers {
		job := c.Path("batch/v1", "jobs", fmt.Sprintf("%s-restore-%s-%d", fullName, name, number))
		c.Must(http.StatusOK, http.MethodPatch, job+"/status", patch{mergePatch, `{"status":{"succeeded":1}}`})
	}
}

func (c *Case) expectDataDir(folder string) {
	c.Helper()
	statefulSet := c.Get(c.Path("apps/v1", "statefulsets", fullName))
	require.Contains(c, listAt(container(statefulSet), "env"), Object{"name": "ETCD_DATA_DIR", "value": folder})
	require.EqualValues(c, 3, at(statefulSet, "spec", "replicas"))
}
