package kube

// The move from Bitnami's chart to ours and back, as packaging/helm/etched/bitnami/README.md describes it.

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"sigs.k8s.io/yaml"

	"etched.local/compat-tests/support/harness"
)

var (
	fromBitnami   = "--values=" + filepath.Join(chartFolder(), "bitnami", "from.yaml")
	backToBitnami = filepath.Join(chartFolder(), "bitnami", "back.yaml")
)

// bitnamiVariables are the settings that Bitnami's chart gives to one of three members, with `auth.peer.useAutoTLS`.
func bitnamiVariables() []string {
	const domain = "." + fullName + "-headless.default.svc.cluster.local"
	var members []string
	for number := range 3 {
		members = append(members, fmt.Sprintf("%[1]s=https://%[1]s%s:2380", podName(number), domain))
	}
	return []string{
		"ETCD_ON_K8S=yes", "ETCD_NAME=$(MY_POD_NAME)", "ETCD_DATA_DIR=/bitnami/etcd/data", "ETCD_PEER_AUTO_TLS=true",
		"ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379", "ETCD_ADVERTISE_CLIENT_URLS=http://$(MY_POD_NAME)" + domain + ":2379",
		"ETCD_LISTEN_PEER_URLS=https://0.0.0.0:2380", "ETCD_INITIAL_ADVERTISE_PEER_URLS=https://$(MY_POD_NAME)" + domain + ":2380",
		"ETCD_INITIAL_CLUSTER_TOKEN=etcd-cluster-k8s", "ETCD_INITIAL_CLUSTER=" + strings.Join(members, ","),
		"ETCD_LISTEN_METRICS_URLS=http://0.0.0.0:2381", "ETCD_HEARTBEAT_INTERVAL=500", "ETCD_ELECTION_TIMEOUT=2500",
	}
}

const peerAutoTLS = peerTLS + ",auth.peer.useAutoTLS=true"

//test:long
func TestHelmRejectsMoveFromBitnamiThatLosesMembersOrSettings(t *testing.T) {
	harness.Needs(t, longMoves)
	Plain.OnEtched(t, func(c *Case) {
		expectRefusal := func(want string, values ...string) {
			c.Helper()
			c.helmRefuses(want, "install", append([]string{fromBitnami, peerAutoTLS, patient}, values...)...)
		}
		expectRefusal("would not get the volume claim data-store-etcd-0")
		c.setMembers(true, true, true)
		expectRefusal("no member would get the volume claim data-store-etcd-1", "replicaCount=1")

		var variables []Object
		for _, line := range bitnamiVariables() {
			name, value, _ := strings.Cut(strings.ReplaceAll(line, ".default.", "."+c.Namespace+"."), "=")
			variables = append(variables, Object{"name": name, "value": value})
		}
		const jwt = "jwt,priv-key=/opt/bitnami/etcd/certs/token/jwt-token.pem,sign-method=RS256,ttl=10m"
		variables = append(variables, Object{"name": "ETCD_AUTH_TOKEN", "value": jwt})
		// Helm takes over only objects of its own release.
		create := func(resource, name, field string, content Object) {
			c.Must(http.StatusCreated, http.MethodPost, c.Path("v1", resource), Object{field: content, "metadata": Object{
				"name": name, "labels": Object{"app.kubernetes.io/managed-by": "Helm"},
				"annotations": Object{"meta.helm.sh/release-name": release, "meta.helm.sh/release-namespace": c.Namespace}}})
		}
		setPod := func(lifecycle Object) {
			c.Must(http.StatusOK, http.MethodDelete, c.Path("v1", "pods", podName(1)), nil)
			c.Must(http.StatusCreated, http.MethodPost, c.Path("v1", "pods"), Object{"metadata": Object{"name": podName(1)}, "spec": Object{
				"volumes": []Object{{"name": "data"}},
				"containers": []Object{{"name": "etcd", "image": "example.com/etcd", "env": variables, "lifecycle": lifecycle,
					"securityContext": Object{"runAsUser": 1001}, "volumeMounts": []Object{{"name": "data", "mountPath": "/bitnami/etcd"}}}}}})
		}
		setPod(Object{"preStop": Object{"exec": Object{"command": []string{"/opt/bitnami/scripts/etcd/prestop.sh"}}}})
		c.helmRefuses("is a pod of Bitnami's chart", "install")
		expectRefusal("removeMemberOnContainerTermination=false")
		setPod(nil)
		expectRefusal("belong to the user 1001", "podSecurityContext.runAsUser=7")
		expectRefusal("has replicaCount=3", "replicaCount=1")
		expectRefusal("needs ETCD_INITIAL_ADVERTISE_PEER_URLS", "clusterDomain=other")
		expectRefusal("needs ETCD_AUTO_COMPACTION_RETENTION=0", "autoCompactionRetention=8h")
		expectRefusal("needs ETCD_AUTH_TOKEN=" + jwt)
		create("secrets", fullName+"-jwt-token", "stringData", Object{"jwt-token.pem": "key"})
		expectRefusal("would lose the variable ETCD_ELECTION_TIMEOUT", "--set-json=extraEnvVars=[]")
		expectRefusal("the root password is unknown")
		const password, balanced = "auth.rbac.rootPassword=secret", "service.type=LoadBalancer"
		expectRefusal("store-etcd-1 is not ready", password)
		c.setMembers(true, true, false)

		create("services", fullName, "spec", Object{"type": "LoadBalancer", "loadBalancerSourceRanges": []string{"192.0.2.0/24"},
			"ports": []Object{{"name": "client", "port": 2379, "targetPort": "client"}}})
		expectRefusal("has service.type=LoadBalancer", password)
		expectRefusal(`source-ranges: "192.0.2.0/24"`, password, balanced)
		const ranges = `--set-json=service.annotations={"service.beta.kubernetes.io/load-balancer-source-ranges":"192.0.2.0/24"}`
		create("persistentvolumeclaims", fullName+"-snapshotter", "spec", Object{
			"accessModes": []string{"ReadWriteMany"}, "resources": Object{"requests": Object{"storage": "1Gi"}}})
		expectRefusal("would delete your snapshots", password, balanced, ranges)
		c.keepSnapshots()
		c.helmDoes("install", fromBitnami, peerAutoTLS, patient, password, balanced, ranges)
		c.expectCluster(3, "existing")
	})
}

func (c *Case) keepSnapshots() {
	c.Helper()
	c.Must(http.StatusOK, http.MethodPatch, c.Path("v1", "persistentvolumeclaims", fullName+"-snapshotter"),
		patch{mergePatch, `{"metadata":{"annotations":{"helm.sh/resource-policy":"keep"}}}`})
}

// startBitnami runs the init container of the way back, and then etcd 3.5 on the volume of a pod.
func (p *pods) startBitnami(number int) {
	p.Helper()
	replacer := strings.NewReplacer("$(MY_POD_NAME)", podName(number), "0.0.0.0", podAddress(number), "/bitnami/etcd", p.volume(number))
	var values struct{ InitContainers []struct{ Command []string } }
	require.NoError(p, yaml.Unmarshal([]byte(replacer.Replace(string(need(os.ReadFile(backToBitnami))))), &values))
	command := values.InitContainers[0].Command
	harness.RunTool(p, command[0], command[1:]...)
	variables := strings.Split(replacer.Replace(strings.Join(bitnamiVariables(), "\n")), "\n")
	p.running[number] = p.launch(podName(number), &daemon{program: harness.Binary(string(etcd35)), flags: []string{"--bcrypt-cost=4"}, env: variables})
}

//test:long
func TestBitnamiEtcd35VolumesMigrateAndRollBackPodByPod(t *testing.T) {
	harness.Needs(t, longMoves, string(etcd35))
	withPods(t, func(p *pods) {
		p.apply(fromBitnami, peerAutoTLS, patient, "auth.rbac.rootPassword=secret")
		for number := range 3 {
			p.startBitnami(number)
		}
		p.awaitReady(0, 1, 2)
		for number := range 3 {
			harness.Within(t, Deadline, "the cluster has its version", func() bool { return hasVersion35(p.running[number].Log()) })
		}
		first := p.client("", "")
		need(first.UserAdd(p.context(), "root", "secret"))
		need(first.UserGrantRole(p.context(), "root", "root"))
		members := need(first.MemberList(p.context())).Members
		need(first.AuthEnable(p.context()))
		for step, number := range []int{2, 1, 0, 2, 1, 0} {
			p.running[number].Stop(t)
			if step < 3 {
				p.start(number)
			} else {
				p.startBitnami(number)
			}
			p.awaitReady(0, 1, 2)
			client := harness.NewClient(t, clientv3.Config{Endpoints: []string{podAddress(number) + ":2379"},
				Username: "root", Password: "secret", DialTimeout: Deadline})
			p.put(client, fmt.Sprint("step ", step))
			require.Equal(t, fmt.Sprint(members), fmt.Sprint(need(client.MemberList(p.context())).Members))
			client.Close()
		}
		p.put(p.client("root", "secret"), "at the service")
	})
}

// BITNAMI_CHARTS has the paths of Bitnami's charts, with commas. Kubernetes's controllers replace the pods, which do not run.
//
//test:long
func TestBitnamiReleaseKeepsClaimsServiceAndPassword(t *testing.T) {
	harness.Needs(t, "$BITNAMI_CHARTS")
	t.Parallel()
	onEach(t, []harness.Kind{harness.Etched}, func(c *Case) {
		manager := &daemon{program: filepath.Join(filepath.Dir(program("kube-apiserver")), "kube-controller-manager"),
			flags: []string{"--kubeconfig=" + c.kubeconfig(c, "manager", c.admin),
				"--secure-port=0", "--leader-elect=false", "--controllers=statefulset,garbagecollector"}}
		require.NoError(c, manager.launch())
		defer manager.Kill()
		for number, chart := range strings.Split(os.Getenv("BITNAMI_CHARTS"), ",") {
			c.Namespace = fmt.Sprint("bitnami-", number)
			c.Must(http.StatusCreated, http.MethodPost, "/api/v1/namespaces", named(c.Namespace))
			c.moveRelease(chart)
		}
	}, func(t *testing.T, kind harness.Kind) *Cluster { return start(t, kind, Options{}) })
}

func (c *Case) moveRelease(chart string) {
	bitnami := func(flags ...string) {
		output, err := helm(c, append([]string{"upgrade", "--install", release, chart, "--reset-values", "--no-hooks", "--set=replicaCount=3",
			"--set=disasterRecovery.enabled=true",
			"--kubeconfig=" + c.kubeconfig(c, c.Namespace, c.admin), "--namespace=" + c.Namespace}, flags...)...)
		require.NoError(c, err, "%s: %s", chart, output)
	}
	orphan := func() {
		statefulSet := c.Path("apps/v1", "statefulsets", fullName)
		c.Must(http.StatusOK, http.MethodDelete, query(statefulSet, "propagationPolicy", "Orphan"), nil)
		c.Eventually("the StatefulSet is gone", func() bool { return c.Ask(http.MethodGet, statefulSet, nil).Code == http.StatusNotFound })
	}
	preservedState := func() []string {
		state := []string{c.rootPassword(), textAt(c.Get(c.Path("v1", "services", fullName)), "spec", "clusterIP")}
		for _, claim := range listAt(c.Get(c.Path("v1", "persistentvolumeclaims")), "items") {
			require.Nil(c, at(claim, "metadata", "deletionTimestamp"))
			state = append(state, textAt(claim, "metadata", "uid"))
		}
		return state
	}
	const password = "--set=auth.rbac.rootPassword=secret"
	bitnami(password)
	c.awaitRollout(0)
	before := preservedState()
	if at(container(c.Get(c.Path("apps/v1", "statefulsets", fullName))), "lifecycle") != nil {
		c.helmRefuses("has a hook", "upgrade", fromBitnami)
		bitnami(password, "--set=removeMemberOnContainerTermination=false")
		c.awaitRollout(2)
	}
	c.helmRefuses("would delete your snapshots", "upgrade", "--reset-values", fromBitnami)
	c.keepSnapshots()
	// The oldest charts have no key.
	keys := func() (values []any) {
		for _, secret := range listAt(c.Get(query(c.Path("v1", "secrets"), "fieldSelector", "metadata.name="+fullName+"-jwt-token")), "items") {
			values = append(values, at(secret, "data"))
		}
		return values
	}
	keysBefore := keys()
	c.helmRefuses("the values are compatible", "upgrade", "--reset-values", fromBitnami)
	orphan()
	c.helmDoes("upgrade", "--reset-values", fromBitnami)
	c.awaitRollout(2)
	require.Equal(c, before, preservedState())
	require.Equal(c, keysBefore, keys())
	orphan()
	bitnami(password, "--values="+backToBitnami)
	c.awaitRollout(2)
	require.Equal(c, before, preservedState())
}

// awaitRollout makes new pods ready until all three are new.
// At least `minReady` pods must be ready behind the service all the time.
func (c *Case) awaitRollout(minReady int) {
	c.Helper()
	var labels []string
	for name, value := range at(c.Get(c.Path("v1", "services", fullName)), "spec", "selector").(Object) {
		labels = append(labels, fmt.Sprint(name, "=", value))
	}
	c.Eventually("all pods are replaced", func() bool {
		ready := 0
		for _, pod := range listAt(c.Get(query(c.Path("v1", "pods"), "labelSelector", strings.Join(labels, ","))), "items") {
			if textAt(pod, "status", "phase") == "Running" {
				ready++
				continue
			}
			c.Ask(http.MethodPatch, c.Path("v1", "pods", textAt(pod, "metadata", "name"))+"/status",
				patch{mergePatch, `{"status":{"phase":"Running","conditions":[{"type":"Ready","status":"True"}]}}`})
		}
		require.GreaterOrEqual(c, ready, minReady)
		statefulSet := c.Get(c.Path("apps/v1", "statefulsets", fullName))
		return at(statefulSet, "status", "observedGeneration") == at(statefulSet, "metadata", "generation") &&
			fmt.Sprint(ready, at(statefulSet, "status", "updatedReplicas"), at(statefulSet, "status", "readyReplicas")) == "3 3 3"
	})
}
