package kube

import (
	"math/bits"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

const clientTLS, peerTLS = "auth.client.secureTransport=true", "auth.peer.secureTransport=true"

// chartOptions are the options of the chart, each with the values that differ from its default.
var chartOptions = [][]string{
	{"replicaCount=1", "replicaCount=5", "replicaCount=1,persistence.enabled=false"},
	{"fullnameOverride=config", "nameOverride=", "nameOverride=store"},
	{"image.pullSecrets={one,two}", "image.registry=example.org", "image.digest=sha256:" + strings.Repeat("0", 64)},
	{"initialClusterState=existing,holdClusterVersion=true", "auth.join.existingSecret=given"},
	{"auth.rbac.create=false", "auth.rbac.rootPassword=secret", "auth.rbac.existingSecret=given"},
	{clientTLS, clientTLS + ",auth.client.enableAuthentication=true", clientTLS + ",auth.client.existingSecret=given",
		clientTLS + ",auth.client.issuerRef.name=given,auth.client.issuerRef.kind=ClusterIssuer"},
	{peerTLS, peerTLS + ",auth.peer.existingSecret=given", peerTLS + ",auth.peer.issuerRef.name=given"},
	{"autoCompactionMode=revision,autoCompactionRetention=1000", "autoCompactionRetention=30m"},
	{"extraEnvVars[0].name=ETCD_DATA_DIR,extraEnvVars[0].value=/var/lib/etcd", "extraEnvVars[0].name=A"},
	{"extraArgs={--max-txn-ops=500}"},
	{"persistence.storageClass=fast,persistence.size=1.5Ti"},
	{"service.type=LoadBalancer", "service.port=80,service.annotations.a=b"},
	{"pdb.create=false", "pdb.maxUnavailable=0"},
	{"networkPolicy.enabled=false", "networkPolicy.clients[0].podSelector.matchLabels.app=web"},
	{"backup.enabled=true", "backup.enabled=true,backup.place=s3://bucket/prefix,backup.existingSecret=given",
		"backup.enabled=true,backup.place=gs://bucket,backup.serviceAccountName=given"},
	{"metrics.scrapeAnnotations=false"},
	{"metrics.serviceMonitor.enabled=true", "metrics.serviceMonitor.enabled=true,metrics.serviceMonitor.labels.a=b"},
	{"metrics.prometheusRule.enabled=true,metrics.prometheusRule.labels.a=b"},
	{"metrics.dashboard.enabled=true", "metrics.dashboard.enabled=true,metrics.dashboard.labels=null"},
	{"startupProbe.initialDelaySeconds=1,livenessProbe.timeoutSeconds=1"},
	{"podSecurityContext.runAsUser=null,podSecurityContext.fsGroup=null", "podSecurityContext=null"},
	{"containerSecurityContext=null"},
	{"resources.limits.memory=1Gi", "resources=null"},
	{"topologySpread.rack=DoNotSchedule", "topologySpread=null"},
	{"nodeSelector.disk=ssd,priorityClassName=system-cluster-critical", "tolerations[0].operator=Exists"},
	{"podLabels.a=b,podAnnotations.a=b"},
	{"commonLabels.a=c,commonAnnotations.a=c"},
	{"serviceAccount.create=true,serviceAccount.annotations.a=b", "serviceAccount.name=given", "serviceAccount=null,restore=null"},
	{"extraVolumes[0].name=more,extraVolumes[0].secret.secretName=given,extraVolumeMounts[0].name=more,extraVolumeMounts[0].mountPath=/more"},
	{"initContainers[0].name=first,initContainers[0].image=given", "sidecars[0].name=second,sidecars[0].image=given"},
}

// combinations has each pair of options in all four states: both changed, one of them, none. The numbers of two options
// differ in a bit, so one of the combinations for this bit changes only the first, and the other one only the second.
func combinations() [][]string {
	all := func(int) bool { return true }
	choices := []func(option int) bool{all, func(int) bool { return false }}
	for bit := range bits.Len(uint(len(chartOptions) - 1)) {
		choices = append(choices, func(option int) bool { return option>>bit&1 == 0 },
			func(option int) bool { return option>>bit&1 == 1 })
	}
	var rows [][]string
	for turn, changes := range append(choices, all, all) {
		var row []string
		for number, values := range chartOptions {
			if changes(number) {
				row = append(row, values[turn%len(values)])
			}
		}
		rows = append(rows, row)
	}
	return rows
}

//test:long
func TestChartIsAcceptedWithEachPairOfOptions(t *testing.T) {
	Plain.OnEtched(t, func(c *Case) {
		objects := map[string]Object{}
		require.Subset(c, slices.Concat(combinations()...), slices.Concat(chartOptions...), "a value is in no combination")
		for _, values := range append(combinations(), restores...) {
			for _, object := range renderChart(c, values...) {
				objects[string(asJSON(object))] = object
			}
		}
		c.defineForeignKinds()
		kinds := map[string]bool{}
		for text, object := range objects {
			kind := textAt(object, "kind")
			kinds[kind] = true
			path := query(c.pathOf(object), "dryRun", "All", "fieldValidation", "Strict")
			if answer := c.Ask(http.MethodPost, path, object); answer.Code != http.StatusCreated {
				c.Errorf("%s: %d: %.600s\n%s", kind, answer.Code, answer.Body, text)
			}
		}
		require.Len(c, kinds, 15, "kinds of objects: %v", kinds)
	})
}

// pathOf is where objects of this kind are made.
func (c *Case) pathOf(object Object) string {
	plural := strings.ToLower(textAt(object, "kind")) + "s"
	if before, found := strings.CutSuffix(plural, "ys"); found {
		plural = before + "ies"
	}
	return c.Path(textAt(object, "apiVersion"), plural)
}

// defineForeignKinds makes CRDs with the fields of cert-manager and of Prometheus's operator that the chart uses. An
// unknown field is refused.
func (c *Case) defineForeignKinds() {
	c.Helper()
	text, number, flag := Object{"type": "string"}, Object{"type": "integer"}, Object{"type": "boolean"}
	fields := func(fields Object) Object { return Object{"type": "object", "properties": fields} }
	list := func(item Object) Object { return Object{"type": "array", "items": item} }
	texts := Object{"type": "object", "additionalProperties": text}
	labels := fields(Object{"matchLabels": texts})
	c.defineForeign("cert-manager.io", "v1", "Issuer", Object{
		"selfSigned": Object{"type": "object"}, "ca": fields(Object{"secretName": text}),
	})
	c.defineForeign("cert-manager.io", "v1", "Certificate", Object{
		"secretName": text, "commonName": text, "isCA": flag, "duration": text,
		"issuerRef":  fields(Object{"name": text, "kind": text, "group": text}),
		"privateKey": fields(Object{"algorithm": text, "size": number, "rotationPolicy": text}),
		"usages":     list(text), "dnsNames": list(text), "ipAddresses": list(text),
	})
	endpoints := list(fields(Object{"port": text, "interval": text,
		"relabelings": list(fields(Object{"targetLabel": text, "replacement": text}))}))
	c.defineForeign("monitoring.coreos.com", "v1", "ServiceMonitor", Object{"selector": labels, "endpoints": endpoints})
	c.defineForeign("monitoring.coreos.com", "v1", "PodMonitor", Object{"selector": labels, "podMetricsEndpoints": endpoints})
	c.defineForeign("monitoring.coreos.com", "v1", "PrometheusRule", Object{
		"groups": list(fields(Object{"name": text, "rules": list(fields(Object{
			"alert": text, "expr": text, "for": text, "labels": texts, "annotations": texts}))})),
	})
}

func (c *Case) defineForeign(group, version, kind string, spec Object) {
	c.Helper()
	singular := strings.ToLower(kind)
	schema := Object{"type": "object", "properties": Object{"spec": Object{"type": "object", "properties": spec}}}
	c.Must(http.StatusCreated, http.MethodPost, definitions, Object{
		"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
		"metadata": Object{"name": singular + "s." + group,
			// The apiserver asks for it in groups of Kubernetes.
			"annotations": Object{"api-approved.kubernetes.io": "unapproved, for a test"}},
		"spec": Object{"group": group, "scope": "Namespaced",
			"names": Object{"plural": singular + "s", "singular": singular, "kind": kind},
			"versions": []Object{{"name": version, "served": true, "storage": true,
				"schema": Object{"openAPIV3Schema": schema}}}},
	})
	c.Eventually(kind+" is served", func() bool {
		return c.Ask(http.MethodGet, c.Path(group+"/"+version, singular+"s"), nil).Code == http.StatusOK
	})
}

func TestChartNamesTheValueThatItRefuses(t *testing.T) {
	t.Parallel()
	for value, want := range map[string]string{
		// These have no effect, or cannot work, without another value.
		"auth.client.enableAuthentication=true": "auth.client.enableAuthentication: this value needs",
		"auth.peer.existingSecret=given":        "auth.peer.existingSecret: this value needs",
		"backup.existingSecret=given":           "backup.existingSecret: this value needs backup.place",
		"persistence.enabled=false":             "persistence.enabled: without volumes, only replicaCount=1 works",
		// These would take the quorum, or keep data outside the volume.
		"pdb.maxUnavailable=2": "pdb.maxUnavailable: with replicaCount=3, the highest value is 1",
		"extraEnvVars[0].name=ETCD_DATA_DIR,extraEnvVars[0].value=/bitnami/etcd": "ETCD_DATA_DIR must be in /var/lib/etcd",
		"extraEnvVars[0].name=ETCD_WAL_DIR,extraEnvVars[0].value=/var/lib/etcd2": "ETCD_WAL_DIR must be in /var/lib/etcd",
		// The first step of a restore stops the store.
		"restore.revision=5":                                          "restore.name: a restore needs a name",
		"restore.run=true":                                            "restore.name: a restore needs a name",
		"restore.name=a,restore.run=true":                             "there is nothing to restore from",
		"restore.name=a,restore.run=true,backup.enabled=true":         "set either restore.at or restore.revision",
		"restore.name=a,restore.run=true,restore.snapshot=/restore/a": "this value needs restore.volume",
		"restore.name=a,restore.at=10:42":                             "at '/restore/at'",
		"restore.name=a,initialClusterState=new":                      "`new` is not allowed for a restored cluster",
		// These are misspelt.
		"replicacount=5":           "additional properties 'replicacount' not allowed",
		"auth.peer.issuer=x":       "at '/auth/peer': additional properties 'issuer' not allowed",
		"backup.place=/backups":    "at '/backup/place': '/backups' does not match pattern",
		"persistence.size=8GB":     "at '/persistence/size': '8GB' does not match pattern",
		"image.repository=":        "image.repository: give the name of your image of etched",
		"topologySpread.zone=Hard": "at '/topologySpread/zone': value must be one of 'DoNotSchedule', 'ScheduleAnyway'",
	} {
		said, err := helmTemplate(t, value)
		require.Error(t, err, value)
		require.Contains(t, said, want)
	}
}

// Kubernetes restarts members if their template changes. While the cluster changes, that could take the quorum.
func TestChartRestartsNoMemberWhenItTellsThemOfTheCluster(t *testing.T) {
	t.Parallel()
	before, after := renderChart(t), renderChart(t, "replicaCount=4", "initialClusterState=existing")
	template := func(objects []Object) any {
		return at(chosen(t, objects, "StatefulSet", fullName), "spec", "template")
	}
	require.Equal(t, template(before), template(after))
	require.Equal(t, "new", variable(t, before, "ETCD_INITIAL_CLUSTER_STATE"))
	require.Equal(t, "existing", variable(t, after, "ETCD_INITIAL_CLUSTER_STATE"))
	require.NotContains(t, variable(t, before, "ETCD_INITIAL_CLUSTER"), "store-etcd-3")
	require.Contains(t, variable(t, after, "ETCD_INITIAL_CLUSTER"), ",store-etcd-3=http://store-etcd-3.")
}

func TestChartTakesANumberOfRevisionsFromAFile(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "values.yaml")
	require.NoError(t, os.WriteFile(file, []byte("autoCompactionMode: revision\nautoCompactionRetention: 1000000\n"), 0o644))
	set := chosen(t, renderChart(t, "--values="+file), "StatefulSet", fullName)
	require.Contains(t, listAt(container(set), "env"), Object{"name": "ETCD_AUTO_COMPACTION_RETENTION", "value": "1000000"})
}

// By default, cert-manager makes a new key with each renewal.
func TestChartKeepsTheKeyOfItsAuthority(t *testing.T) {
	t.Parallel()
	authority := chosen(t, renderChart(t, peerTLS), "Certificate", fullName+"-peer-ca")
	require.Equal(t, "Never", textAt(authority, "spec", "privateKey", "rotationPolicy"))
}

func TestChartShowsTheBackupToPrometheusButNotAsAStore(t *testing.T) {
	t.Parallel()
	objects := renderChart(t, "backup.enabled=true", "metrics.serviceMonitor.enabled=true")
	monitor, backup := chosen(t, objects, "PodMonitor", fullName+"-backup"), chosen(t, objects, "Deployment", fullName+"-backup")
	require.Equal(t, at(backup, "spec", "template", "metadata", "labels"), at(monitor, "spec", "selector", "matchLabels"))
	endpoint := listAt(monitor, "spec", "podMetricsEndpoints")[0]
	require.Equal(t, textAt(listAt(container(backup), "ports")[0], "name"), textAt(endpoint, "port"))
	require.Equal(t, []Object{{"targetLabel": "job", "replacement": "store-kv-backup"}}, listAt(endpoint, "relabelings"))
}

func TestChartPutsCommonValuesOnAllObjectsAndPods(t *testing.T) {
	t.Parallel()
	digest := "sha256:" + strings.Repeat("1", 64)
	objects := renderChart(t, append([]string{"commonLabels.team=a,commonAnnotations.owner=b,serviceAccount.create=true",
		`commonLabels.app\.kubernetes\.io/instance=other`, "image.digest=" + digest, peerTLS, "metrics.dashboard.enabled=true",
		"metrics.serviceMonitor.enabled=true,metrics.prometheusRule.enabled=true"}, restores[0]...)...)
	pods := 0
	for _, object := range objects {
		described := []any{object}
		if pod := at(object, "spec", "template"); pod != nil {
			pods++
			described = append(described, pod)
			require.Equal(t, fullName, textAt(pod, "spec", "serviceAccountName"))
			require.Equal(t, "example.com/etcd@"+digest, textAt(container(object), "image"))
			require.Empty(t, textAt(object, "spec", "selector", "matchLabels", "team"), "a selector cannot change later")
		}
		for _, one := range described {
			require.Equal(t, "a", textAt(one, "metadata", "labels", "team"), one)
			require.Equal(t, "b", textAt(one, "metadata", "annotations", "owner"), one)
			require.Equal(t, release, textAt(one, "metadata", "labels", "app.kubernetes.io/instance"))
		}
	}
	require.Equal(t, 5, pods)
}

// With the default of Kubernetes, a tainted control-plane node counts, and the third member on two workers stays Pending.
func TestChartSpreadsMembersOnlyOverNodesThatTakeThem(t *testing.T) {
	t.Parallel()
	constraints := listAt(chosen(t, renderChart(t), "StatefulSet", fullName), "spec", "template", "spec", "topologySpreadConstraints")
	require.Len(t, constraints, 2)
	for _, constraint := range constraints {
		require.Equal(t, "Honor", textAt(constraint, "nodeTaintsPolicy"))
	}
}

func TestChartGivesItsMembersAJoinSecretThatCannotBeGuessed(t *testing.T) {
	t.Parallel()
	render := func(name string, values ...string) []Object {
		objects := renderChart(t, values...)
		require.Contains(t, listAt(container(chosen(t, objects, "StatefulSet", fullName)), "env"),
			Object{"name": "ETCHED_JOIN_SECRET", "valueFrom": Object{"secretKeyRef": Object{"name": name, "key": "join-secret"}}})
		return objects
	}
	const own = fullName + "-join"
	secret := func(values ...string) string {
		return textAt(chosen(t, render(own, values...), "Secret", own), "stringData", "join-secret")
	}
	// With --reuse-values, an older release has no auth.join.
	require.NotEqual(t, secret(), secret("auth.join=null"))
	derived := secret("auth.rbac.rootPassword=a")
	require.Equal(t, derived, secret("auth.rbac.rootPassword=a"))
	require.NotEqual(t, derived, secret("auth.rbac.rootPassword=b"))
	require.NotContains(t, string(asJSON(render("given", "auth.join.existingSecret=given"))), own)
}

func TestChartIsRenderedTheSameEachTimeWithoutAPasswordInItsValues(t *testing.T) {
	t.Parallel()
	const given, open = "auth.rbac.existingSecret=given,auth.rbac.existingSecretPasswordKey=root", "auth.rbac.create=false,"
	for _, values := range []string{given, open + "autoJoin=false", open + peerTLS} {
		require.Equal(t, renderChart(t, values), renderChart(t, values), values)
	}
	require.Contains(t, listAt(container(chosen(t, renderChart(t, given), "StatefulSet", fullName)), "env"),
		Object{"name": "ETCHED_JOIN_SECRET", "valueFrom": Object{"secretKeyRef": Object{"name": "given", "key": "root"}}})
	// With these values, only the secret keeps others from joining.
	for _, values := range []string{"autoJoin=true", "autoJoin=false,extraArgs={--feature-gates=AutoJoin=true}", peerTLS + ",auth.peer.issuerRef.name=shared"} {
		chosen(t, renderChart(t, open+values), "Secret", fullName+"-join")
	}
}

func TestChartNamesTheImageOfThisVersion(t *testing.T) {
	t.Parallel()
	_, tag, _ := strings.Cut(textAt(container(chosen(t, renderChart(t), "StatefulSet", fullName)), "image"), ":")
	cargo := string(need(os.ReadFile(filepath.Join("..", "..", "Cargo.toml"))))
	require.True(t, strings.Contains(cargo, "\nversion = \""+tag+"\"\n"), "Cargo.toml does not have the version %s", tag)
}

func TestChartLetsAMemberWaitAndItsNodeBeDrained(t *testing.T) {
	t.Parallel()
	objects := renderChart(t, "startupProbe.timeoutSeconds=null")
	set := chosen(t, objects, "StatefulSet", fullName)
	for _, field := range []string{"httpGet", "timeoutSeconds"} {
		require.Equal(t, at(container(set), "livenessProbe", field), at(container(set), "startupProbe", field))
	}
	pod := at(set, "spec", "template", "spec")
	require.Equal(t, false, at(pod, "enableServiceLinks"))
	require.Equal(t, "OnRootMismatch", at(pod, "securityContext", "fsGroupChangePolicy"))
	require.Equal(t, "AlwaysAllow", at(chosen(t, objects, "PodDisruptionBudget", fullName), "spec", "unhealthyPodEvictionPolicy"))
}
