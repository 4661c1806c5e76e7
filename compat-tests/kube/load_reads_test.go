//go:build load

package kube

import (
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"etched.local/compat-tests/support/harness"
	"etched.local/compat-tests/support/process"
)

var readsFor = flag.Duration("reads-for", 20*time.Second, "the length of each phase with independent readers")

const (
	readsAfterWrite = 50
	steadyWrites    = 50   // a second
	busyWrites      = 1000 // a second
	busiestWrites   = 3000 // a second
	cachedPods      = 5000
	// Each resource has this many readers, and each of them reads it twice a second, by GET and by LIST in turn.
	readersPerResource = 5
)

// readName is the name of the one object of each of the idle resources.
const readName = "read"

// idleResource is a resource that nobody writes during the measurement.
type idleResource struct {
	path string
	// fields are what its object needs besides a name.
	fields Object
}

// idleResources returns twenty resources.
func idleResources() []idleResource {
	const core, apps = "/api/v1/namespaces/default/", "/apis/apps/v1/namespaces/default/"
	const batch, networking = "/apis/batch/v1/namespaces/default/", "/apis/networking.k8s.io/v1/namespaces/default/"
	spec := func(fields Object) Object { return Object{"spec": fields} }
	labels := Object{"app": readName}
	containers := []Object{{"name": "app", "image": "example.com/app:1"}}
	template := Object{"metadata": Object{"labels": labels}, "spec": Object{"containers": containers}}
	workload := spec(Object{"selector": Object{"matchLabels": labels}, "template": template})
	job := spec(Object{"template": spec(Object{"containers": containers, "restartPolicy": "Never"})})
	size, modes := Object{"storage": "1Gi"}, []string{"ReadWriteOnce"}
	return []idleResource{
		{core + "secrets", nil},
		{core + "serviceaccounts", nil},
		{core + "pods", spec(Object{"containers": containers})},
		{core + "podtemplates", Object{"template": template}},
		{core + "limitranges", nil},
		{core + "resourcequotas", nil},
		{core + "replicationcontrollers", spec(Object{"template": template})},
		{core + "persistentvolumeclaims", spec(Object{"accessModes": modes, "resources": Object{"requests": size}})},
		{"/api/v1/persistentvolumes", spec(Object{"accessModes": modes, "capacity": size, "hostPath": Object{"path": "/data"}})},
		{"/api/v1/nodes", nil},
		{apps + "deployments", workload},
		{apps + "replicasets", workload},
		{apps + "statefulsets", workload},
		{apps + "daemonsets", workload},
		{batch + "jobs", job},
		{batch + "cronjobs", spec(Object{"schedule": "@daily", "jobTemplate": job})},
		{networking + "ingresses", spec(Object{"rules": []Object{{"host": "example.com"}}})},
		{networking + "networkpolicies", nil},
		{"/apis/policy/v1/namespaces/default/poddisruptionbudgets", nil},
		{"/apis/storage.k8s.io/v1/storageclasses", Object{"provisioner": "example.com/disk"}},
	}
}

// readVerbs are the two kinds of consistent read. The suffix follows the path of the resource.
var readVerbs = [...]struct{ name, suffix string }{{"GET", "/" + readName}, {"LIST", ""}}

// measurement is one cell of the table of consistent reads.
type measurement struct {
	name         string
	milliseconds float64
}

// readsBench measures consistent reads on one cluster.
type readsBench struct {
	*Case
	measurements []measurement
}

// TestLoadOfConsistentReads prints how long consistent reads take while other resources are written, and what they
// cost. GETs wait for the watch cache only from Kubernetes 1.38 on.
func TestLoadOfConsistentReads(t *testing.T) {
	stores := []struct {
		name  string
		kind  harness.Kind
		flags []string
	}{
		{"etcd", harness.Etcd, nil},
		{"gate-off", harness.Etched, []string{"--feature-gates=EagerWatchProgress=false"}},
		{"etched", harness.Etched, nil},
	}
	for _, members := range []int{1, 3} {
		t.Run(fmt.Sprint("members=", members), func(t *testing.T) {
			var names []string
			var columns [][]measurement
			for _, store := range stores {
				t.Run(store.name, func(t *testing.T) {
					options := Options{Members: members, AllEndpoints: true, StoreFlags: store.flags}
					b := &readsBench{Case: &Case{T: t, Cluster: start(t, store.kind, options), Namespace: "default"}}
					b.run()
					names = append(names, store.name)
					columns = append(columns, b.measurements)
				})
			}
			printMeasurements(fmt.Sprint(apiserverRelease(), ", members: ", members), names, columns)
		})
	}
}

func (b *readsBench) run() {
	b.Must(http.StatusCreated, http.MethodPost, b.ConfigMaps(), configMap("written", ""))
	var paths []string
	for _, resource := range idleResources() {
		object := named(readName)
		maps.Copy(object, resource.fields)
		b.Must(http.StatusCreated, http.MethodPost, resource.path, object)
		b.List(resource.path)
		paths = append(paths, resource.path)
	}
	for _, verb := range readVerbs {
		b.afterWrite(verb.name, paths[0]+verb.suffix)
	}
	b.readDuringWrites("steady", paths[:3], func(end time.Time) {
		atRandomIntervals(steadyWrites, end, func() { b.Set(resources[0], "written", fmt.Sprint(rand.Int())) })
	})
	b.readDuringWrites("busy", paths[:5], b.directWrites(busyWrites))
	b.readDuringWrites("busy, 20 resources", paths, b.directWrites(busyWrites))
	if len(b.Members) == 1 {
		b.readDuringWrites("3,000 writes", paths[:5], b.directWrites(busiestWrites))
	}
	b.conflicts(paths[0])
	// Nobody reads the new pods, but the cache that holds them gets the notifications for the pod that is read.
	b.Must(http.StatusCreated, http.MethodPost, "/api/v1/namespaces", named(podNamespace(0)))
	drive(b.T, cachedPods, 0, func(i int) error {
		response, err := b.Apiserver().Ask(b.T.Context(), http.MethodPost, "/api/v1/namespaces/"+podNamespace(0)+"/pods", largePod(i))
		if err == nil && response.Code != http.StatusCreated {
			return fmt.Errorf("pod %d: %d %.300s", i, response.Code, response.Body)
		}
		return err
	})
	b.readDuringWrites("busy, 5,000 pods", paths[:5], b.directWrites(busyWrites))
}

// directWrites returns a workload that bypasses the apiserver, whose CPU time is then that of the reads and the
// notifications alone.
func (b *readsBench) directWrites(perSecond float64) func(end time.Time) {
	store := b.StoreClient()
	return func(end time.Time) {
		drive(b.T, int(perSecond*time.Until(end).Seconds()), perSecond, func(i int) error {
			_, err := store.Put(b.T.Context(), fmt.Sprint("/unwatched/", i%100), "value")
			return err
		})
	}
}

// conflicts times updates with an outdated version in a busy store. Kubernetes 1.38 waits for its cache after a conflict.
func (b *readsBench) conflicts(path string) {
	path += "/" + readName
	outdated := b.Get(path)
	changed := b.Get(path)
	changed["metadata"].(Object)["labels"] = Object{"changed": "yes"}
	b.Must(http.StatusOK, http.MethodPut, path, changed)
	end := time.Now().Add(*readsFor / 2)
	write := b.directWrites(busyWrites)
	var writer sync.WaitGroup
	writer.Go(func() { write(end) })
	defer writer.Wait()
	var latencies []time.Duration
	atRandomIntervals(10, end, func() {
		start := time.Now()
		b.Must(http.StatusConflict, http.MethodPut, path, outdated)
		latencies = append(latencies, time.Since(start))
	})
	b.measurements = append(b.measurements, measurement{"busy: 90th percentile of conflicting updates", quantile(latencies, 0.9)})
}

// read returns how long a GET of the path takes. It may be called from any goroutine.
func (b *readsBench) read(path string) time.Duration {
	start := time.Now()
	if response, err := b.Apiserver().Ask(b.T.Context(), http.MethodGet, path, nil); err != nil || response.Code != http.StatusOK {
		b.Errorf("%s: %v %d %.300s", path, err, response.Code, response.Body)
	}
	return time.Since(start)
}

func (b *readsBench) afterWrite(verb, path string) {
	var latencies []time.Duration
	for i := range readsAfterWrite {
		b.Set(resources[0], "written", fmt.Sprint(verb, i))
		latencies = append(latencies, b.read(path))
	}
	b.measurements = append(b.measurements, measurement{"median " + verb + " after a write", quantile(latencies, 0.5)})
}

// readDuringWrites reads the resources at these paths with independent readers while `write` runs.
func (b *readsBench) readDuringWrites(phase string, paths []string, write func(end time.Time)) {
	storeBefore := b.storeCPU()
	apiserverBefore := b.apiserverCPU()
	end := time.Now().Add(*readsFor)
	var mu sync.Mutex
	var latencies [len(readVerbs)][]time.Duration
	var readers sync.WaitGroup
	for i := range readersPerResource * len(paths) {
		readers.Go(func() {
			verb := i / len(paths)
			atRandomIntervals(2, end, func() {
				verb = (verb + 1) % len(readVerbs)
				took := b.read(paths[i%len(paths)] + readVerbs[verb].suffix)
				mu.Lock()
				defer mu.Unlock()
				latencies[verb] = append(latencies[verb], took)
			})
		})
	}
	defer readers.Wait() // also if a write fails
	write(end)
	readers.Wait()
	for i, verb := range readVerbs {
		b.measurements = append(b.measurements,
			measurement{phase + ": median " + verb.name, quantile(latencies[i], 0.5)},
			measurement{phase + ": 90th percentile of " + verb.name + "s", quantile(latencies[i], 0.9)})
	}
	b.measurements = append(b.measurements,
		measurement{phase + ": CPU of the store", 1000 * (b.storeCPU() - storeBefore)},
		measurement{phase + ": CPU of the apiserver", 1000 * (b.apiserverCPU() - apiserverBefore)})
}

func (b *readsBench) storeCPU() (seconds float64) {
	for _, member := range b.Members {
		seconds += need(process.CPUSeconds(member.Pid()))
	}
	return seconds
}

func (b *readsBench) apiserverCPU() float64 { return need(process.CPUSeconds(b.Apiserver().run.Pid())) }

// atRandomIntervals calls `work` until `end`, at exponentially distributed intervals.
func atRandomIntervals(perSecond float64, end time.Time, work func()) {
	for due := time.Now(); ; work() {
		due = due.Add(time.Duration(rand.ExpFloat64() / perSecond * float64(time.Second)))
		if due.After(end) {
			return
		}
		time.Sleep(time.Until(due))
	}
}

// printMeasurements prints a Markdown table with a column for each store.
func printMeasurements(title string, names []string, columns [][]measurement) {
	if len(columns) == 0 {
		return
	}
	fmt.Printf("\n| %s, ms | %s |\n| --- |%s\n", title, strings.Join(names, " | "), strings.Repeat(" --: |", len(names)))
	for row, first := range columns[0] {
		fmt.Printf("| %s |", first.name)
		for _, column := range columns {
			fmt.Printf(" %s |", short(column[row].milliseconds))
		}
		fmt.Println()
	}
	fmt.Println()
}
