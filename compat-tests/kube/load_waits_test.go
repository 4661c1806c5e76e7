//go:build load

package kube

// Measures what a Kubernetes user waits for: kubectl apply, a rollout, and a controller's tests under envtest.

import (
	"flag"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"etched.local/compat-tests/support/harness"
)

var waitRounds = flag.Int("rounds", 2, "how often TestLoadOfUserWaits measures each store")

const (
	appliedApps     = 35
	rolloutReplicas = 50
	rolloutNodes    = 10
	taskDeadline    = 5 * time.Minute
)

// appManifest is one application. Its argument is the name.
const appManifest = `
apiVersion: v1
kind: ServiceAccount
metadata: {name: %[1]s}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: %[1]s}
rules: [{apiGroups: [""], resources: [configmaps], verbs: [get, list, watch]}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: %[1]s}
data: {level: info}
---
apiVersion: v1
kind: Secret
metadata: {name: %[1]s}
data: {token: ZXhhbXBsZQ==}
---
apiVersion: v1
kind: Service
metadata: {name: %[1]s}
spec: {selector: {app: %[1]s}, ports: [{port: 80}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: %[1]s}
spec:
  replicas: 1
  selector: {matchLabels: {app: %[1]s}}
  template:
    metadata: {labels: {app: %[1]s}}
    spec: {containers: [{name: app, image: "example.com/app:1"}]}
---
`

// waits holds the measured times of all rounds.
type waits struct {
	// tasks are the rows of the table, in the order of their first measurement.
	tasks   []string
	seconds map[waitCell][]float64
}

type waitCell struct {
	task  string
	store harness.Kind
}

// TestLoadOfUserWaits prints how long common tasks take on each store. It fails only if a task fails.
func TestLoadOfUserWaits(t *testing.T) {
	require.Positive(t, *waitRounds)
	suite := buildEnvtestSuite(t)
	results := &waits{seconds: map[waitCell][]float64{}}
	stores := []harness.Kind{harness.Etcd, harness.Etched}
	for round := range *waitRounds {
		for _, store := range stores {
			name := fmt.Sprint("round=", round+1, ",", store)
			t.Run(name+",kubectl", func(t *testing.T) { measureKubectl(t, store, results) })
			t.Run(name+",envtest", func(t *testing.T) { suite.measure(t, store, results) })
			if t.Failed() {
				return
			}
		}
		slices.Reverse(stores)
	}
	results.print()
}

// measureKubectl times kubectl on a new control plane.
func measureKubectl(t *testing.T, store harness.Kind, results *waits) {
	c := &Case{T: t, Cluster: start(t, store, Options{Managers: 1, Nodes: rolloutNodes}), Namespace: "default"}
	timed := func(task string, work func()) {
		start := time.Now()
		work()
		took := time.Since(start)
		t.Logf("%s: %.2f s", task, took.Seconds())
		results.add(task, store, took)
	}
	// This fills kubectl's caches, and waits until the controllers and the scheduler have started.
	c.applyApps(appManifests(1, "warm-up"))
	c.awaitDeployments()

	apps := appManifests(appliedApps, "app")
	timed(fmt.Sprintf("`kubectl apply` creates %d objects", objectsIn(apps)), func() { c.applyApps(apps) })
	c.awaitDeployments()

	timed(fmt.Sprintf("a new Deployment starts %d pods", rolloutReplicas), func() {
		c.mustKubectl("", "create", "deployment", "web", "--image=example.com/web:1", fmt.Sprint("--replicas=", rolloutReplicas))
		c.mustKubectl("", "rollout", "status", "deployment/web")
	})
	timed("a rolling update replaces them", func() {
		c.mustKubectl("", "set", "image", "deployment/web", "web=example.com/web:2")
		c.mustKubectl("", "rollout", "status", "deployment/web")
	})
	require.Empty(t, c.Nodes.Problems())
	c.expectNoComplaint(t)
}

func appManifests(count int, prefix string) string {
	var text strings.Builder
	for number := range count {
		fmt.Fprintf(&text, appManifest, fmt.Sprint(prefix, "-", number))
	}
	return text.String()
}

func objectsIn(manifests string) int { return strings.Count(manifests, "\nkind: ") }

// mustKubectl runs kubectl, which must succeed, and returns its output.
func (c *Case) mustKubectl(input string, args ...string) string {
	c.Helper()
	output := c.kubectlWithin(taskDeadline, input, args...)
	require.Zero(c, output.Code, "kubectl %v: %s", args, output.Err)
	return output.Out
}

// applyApps runs kubectl apply, which must create each object.
func (c *Case) applyApps(manifests string) {
	c.Helper()
	output := c.mustKubectl(manifests, "apply", "--filename=-")
	require.Equal(c, objectsIn(manifests), strings.Count(output, " created\n"), output)
}

// awaitDeployments waits until all Deployments are available, so that one task's work is not counted for the next.
func (c *Case) awaitDeployments() {
	c.Helper()
	harness.WithinSlowly(c, taskDeadline, "all Deployments are available", func() bool {
		deployments := c.Get(c.Path("apps/v1", "deployments"))
		return !slices.ContainsFunc(listAt(deployments, "items"), func(deployment Object) bool {
			return at(deployment, "status", "observedGeneration") != at(deployment, "metadata", "generation") ||
				at(deployment, "status", "availableReplicas") != at(deployment, "spec", "replicas")
		})
	})
}

func (w *waits) add(task string, store harness.Kind, took time.Duration) {
	if !slices.Contains(w.tasks, task) {
		w.tasks = append(w.tasks, task)
	}
	cell := waitCell{task, store}
	w.seconds[cell] = append(w.seconds[cell], took.Seconds())
}

// print prints a Markdown table. The ranges show whether a difference is larger than the noise.
func (w *waits) print() {
	fmt.Printf("\n| %s, seconds: median (range), rounds: %d | etched | etcd | ratio |\n| --- | --: | --: | --: |\n",
		apiserverRelease(), *waitRounds)
	for _, task := range w.tasks {
		etched := w.seconds[waitCell{task, harness.Etched}]
		etcd := w.seconds[waitCell{task, harness.Etcd}]
		if len(etched) > 0 && len(etcd) > 0 { // -run may select only one store
			fmt.Printf("| %s | %s | %s | %.2f |\n", task, withRange(etched), withRange(etcd), median(etched)/median(etcd))
		}
	}
	fmt.Println()
}

func withRange(values []float64) string {
	return fmt.Sprintf("%.2f (%.2f to %.2f)", median(values), slices.Min(values), slices.Max(values))
}

func median(values []float64) float64 {
	sorted := slices.Sorted(slices.Values(values))
	return (sorted[(len(sorted)-1)/2] + sorted[len(sorted)/2]) / 2
}
