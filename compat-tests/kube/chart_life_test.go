package kube

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// Here no controller makes pods and volumes: the test says which there are, and Helm asks the apiserver for them.
//
//test:long
func TestHelmRefusesWhatWouldStopTheStoreOrLeaveItsDataBehind(t *testing.T) {
	Plain.OnEtched(t, func(c *Case) {
		c.helmDoes("install")
		password := c.rootPassword()
		c.setMembers(false, false, false)
		c.helmDoes("upgrade")
		c.expectCluster(3, "new")

		c.setMembers(true, false, true)
		c.helmRefuses("store-etcd-1 is not ready", "upgrade")
		c.helmDoes("upgrade", "upgradeUnready=3")
		// Helm keeps the value, but it allows no second upgrade.
		c.helmRefuses("add --set upgradeUnready=4.", "upgrade", "--reuse-values")
		c.expectCluster(3, "existing")

		c.setMembers(true, true, true)
		c.helmRefuses("The next number is 4", "upgrade", "replicaCount=5", "autoJoin=false")
		c.helmRefuses("store-etcd-2 is still a member", "upgrade", "replicaCount=2")
		c.helmRefuses("URLs of members cannot change", "upgrade", plainPeers)
		c.helmRefuses("URLs of members cannot change", "upgrade", "nameOverride=config")
		c.helmDoes("upgrade", "replicaCount=4")
		c.expectCluster(4, "existing")
		c.setMembers(true, true, true, false)
		c.helmDoes("upgrade")
		c.expectCluster(3, "existing")

		c.helmDoes("uninstall")
		c.Must(http.StatusOK, http.MethodDelete, c.Path("v1", "pods"), nil)
		c.helmRefuses("a cluster with replicaCount=3", "install", "replicaCount=1")
		c.helmDoes("install")
		c.expectCluster(3, "existing")
		require.Equal(c, password, c.rootPassword())
	})
}

func TestHelmKeepsTheJoinSecret(t *testing.T) {
	Plain.OnEtched(t, func(c *Case) {
		secret := func() any { return at(c.Get(c.Path("v1", "secrets", fullName+"-join")), "data") }
		c.helmDoes("install", "auth.rbac.existingSecret=given")
		before := secret()
		c.helmDoes("upgrade")
		require.Equal(c, before, secret())
	})
}

func TestTheCommandThatDeletesTheDataOfAStoreLeavesItsBackup(t *testing.T) {
	readme := string(need(os.ReadFile(filepath.Join(chartFolder(), "README.md"))))
	command := regexp.MustCompile(`kubectl delete pvc,configmap,secret -l (\S+)`).FindStringSubmatch(readme)
	require.NotNil(t, command)
	Plain.OnEtched(t, func(c *Case) {
		c.helmDoes("install", "backup.enabled=true")
		c.helmDoes("uninstall")
		c.Get(c.Path("v1", "persistentvolumeclaims", fullName+"-backup"))
		for resource, count := range map[string]int{"persistentvolumeclaims": 0, "configmaps": 1, "secrets": 2} {
			found := c.Get(query(c.Path("v1", resource), "labelSelector", command[1]))
			require.Len(c, listAt(found, "items"), count, resource)
		}
	})
}

// rootPassword is what the secret of the release has, in base64.
func (c *Case) rootPassword() string {
	c.Helper()
	password := textAt(c.Get(c.Path("v1", "secrets", fullName)), "data", "etcd-root-password")
	require.NotEmpty(c, password)
	return password
}

// expectCluster checks what a member without data would be told.
func (c *Case) expectCluster(members int, state string) {
	c.Helper()
	told := c.Get(c.ConfigMaps(release + "-etched-members"))
	require.Equal(c, state, textAt(told, "data", "ETCD_INITIAL_CLUSTER_STATE"))
	require.Len(c, strings.Split(textAt(told, "data", "ETCD_INITIAL_CLUSTER"), ","), members)
}

// setMembers makes the pods of members with their volumes, if they are missing, and says which pods are ready.
func (c *Case) setMembers(ready ...bool) {
	c.Helper()
	for number, isReady := range ready {
		name := fmt.Sprintf("%s-%d", fullName, number)
		for resource, object := range map[string]Object{
			"persistentvolumeclaims": {"metadata": Object{"name": "data-" + name}, "spec": Object{
				"accessModes": []string{"ReadWriteOnce"}, "resources": Object{"requests": Object{"storage": "1Gi"}}}},
			"pods": {"metadata": Object{"name": name}, "spec": Object{
				"containers": []Object{{"name": "etcd", "image": "example.com/etcd"}}}},
		} {
			code := c.Ask(http.MethodPost, c.Path("v1", resource), object).Code
			require.Contains(c, []int{http.StatusCreated, http.StatusConflict}, code, resource)
		}
		condition := map[bool]string{true: "True", false: "False"}[isReady]
		status := fmt.Sprintf(`{"status":{"conditions":[{"type":"Ready","status":%q}]}}`, condition)
		c.Must(http.StatusOK, http.MethodPatch, c.Path("v1", "pods", name)+"/status", patch{mergePatch, status})
	}
}

func (c *Case) helmDoes(command string, values ...string) {
	c.Helper()
	said, err := c.helm(command, values...)
	require.NoError(c, err, "helm %s %v: %s", command, values, said)
}

func (c *Case) helmRefuses(want, command string, values ...string) {
	c.Helper()
	said, err := c.helm(command, values...)
	require.Error(c, err, "helm %s %v", command, values)
	require.Contains(c, said, want)
}

// helm runs a command for the release in the body's namespace.
func (c *Case) helm(command string, values ...string) (string, error) {
	c.Helper()
	if command == "install" || command == "upgrade" {
		values = append([]string{chartFolder()}, settings(values...)...)
	}
	return helm(c, slices.Concat([]string{command}, c.releaseFlags(), values)...)
}

// releaseFlags are the arguments that tell Helm the release, and where it is.
func (c *Case) releaseFlags() []string {
	return []string{release, "--kubeconfig=" + c.kubeconfig(c, c.Namespace, c.admin), "--namespace=" + c.Namespace}
}
