//go:build load

package kube

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"etched.local/compat-tests/support/harness"
)

var readsFor = flag.Duration("reads-for", 20*time.Second, "the length of each phase with independent readers")

const (
	readsAfterWrite = 50
	steadyWrites    = 50   // a second
	busyWrites      = 1000 // a second
	// Each resource has this many readers, and each of them lists it twice a second.
	readersPerResource = 5
)

// listedPaths are resources that nobody writes during the measurement.
var listedPaths = []string{
	"/api/v1/namespaces/default/secrets", "/api/v1/namespaces/default/serviceaccounts", "/api/v1/namespaces/default/pods",
	"/api/v1/podtemplates", "/api/v1/limitranges", "/api/v1/resourcequotas", "/api/v1/replicationcontrollers",
	"/api/v1/persistentvolumes", "/api/v1/persistentvolumeclaims", "/api/v1/nodes",
	"/apis/apps/v1/deployments", "/apis/apps/v1/replicasets", "/apis/apps/v1/statefulsets", "/apis/apps/v1/daemonsets",
	"/apis/batch/v1/jobs", "/apis/batch/v1/cronjobs", "/apis/policy/v1/poddisruptionbudgets",
	"/apis/networking.k8s.io/v1/ingresses", "/apis/networking.k8s.io/v1/networkpolicies", "/apis/storage.k8s.io/v1/storageclasses",
}

// figure is one cell of the table of consistent reads.
type figure struct {
	name         string
	milliseconds float64
}

// readsBench measures consistent reads on one cluster.
type readsBench struct {
	*Case
	figures []figure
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
			var columns [][]figure
			for _, store := range stores {
				t.Run(store.name, func(t *testing.T) {
					options := Options{Members: members, AllEndpoints: true, StoreFlags: store.flags}
					b := &readsBench{Case: &Case{T: t, Cluster: start(t, store.kind, options), Namespace: "default"}}
					b.run()
					names = append(names, store.name)
					columns = append(columns, b.figures)
				})
			}
			printFigures(t.Name(), names, columns)
		})
	}
}

func (b *readsBench) run() {
	b.Must(http.StatusCreated, http.MethodPost, b.ConfigMaps(), configMap("written", ""))
	b.Must(http.StatusCreated, http.MethodPost, listedPaths[0], named("read"))
	for _, path := range listedPaths {
		b.List(path)
	}
	b.afterWrite("GET", listedPaths[0]+"/read")
	b.afterWrite("LIST", listedPaths[0])
	b.beside("steady", listedPaths[:3], func(end time.Time) {
		atRandom(steadyWrites, end, func() { b.Set(resources[0], "written", fmt.Sprint(rand.Int())) })
	})
	// These writes bypass the apiserver, so its CPU time is that of the reads and the notifications alone.
	store := b.StoreClient()
	b.beside("busy", listedPaths, func(time.Time) {
		drive(b.T, int(busyWrites*readsFor.Seconds()), busyWrites, func(i int) error {
			_, err := store.Put(b.T.Context(), fmt.Sprint("/unwatched/", i%100), "value")
			return err
		})
	})
}

// read returns how long a GET of the path takes. It may be called from any goroutine.
func (b *readsBench) read(path string) time.Duration {
	began := time.Now()
	if answer, err := b.Apiserver().Ask(b.T.Context(), http.MethodGet, path, nil); err != nil || answer.Code != http.StatusOK {
		b.Errorf("%s: %v %d %.300s", path, err, answer.Code, answer.Body)
	}
	return time.Since(began)
}

func (b *readsBench) afterWrite(verb, path string) {
	var latencies []time.Duration
	for i := range readsAfterWrite {
		b.Set(resources[0], "written", fmt.Sprint(verb, i))
		latencies = append(latencies, b.read(path))
	}
	b.figures = append(b.figures, figure{"median " + verb + " after a write", quantile(latencies, 0.5)})
}

// beside lists the paths with independent readers while `write` runs.
func (b *readsBench) beside(phase string, paths []string, write func(end time.Time)) {
	storeBefore := b.storeCPU()
	apiserverBefore := b.apiserverCPU()
	end := time.Now().Add(*readsFor)
	var mu sync.Mutex
	var latencies []time.Duration
	var readers sync.WaitGroup
	for i := range readersPerResource * len(paths) {
		readers.Go(func() {
			atRandom(2, end, func() {
				took := b.read(paths[i%len(paths)])
				mu.Lock()
				defer mu.Unlock()
				latencies = append(latencies, took)
			})
		})
	}
	defer readers.Wait() // also if a write fails
	write(end)
	readers.Wait()
	b.figures = append(b.figures,
		figure{phase + ": median LIST", quantile(latencies, 0.5)},
		figure{phase + ": 90th percentile", quantile(latencies, 0.9)},
		figure{phase + ": CPU of the store", 1000 * (b.storeCPU() - storeBefore)},
		figure{phase + ": CPU of the apiserver", 1000 * (b.apiserverCPU() - apiserverBefore)})
}

func (b *readsBench) storeCPU() (seconds float64) {
	for _, member := range b.Members {
		seconds += cpuSeconds(b.T, member.Pid())
	}
	return seconds
}

func (b *readsBench) apiserverCPU() float64 { return cpuSeconds(b.T, b.Apiserver().cmd.Process.Pid) }

// atRandom calls `work` until `end`, at exponentially distributed intervals.
func atRandom(perSecond float64, end time.Time, work func()) {
	for due := time.Now(); ; work() {
		due = due.Add(time.Duration(rand.ExpFloat64() / perSecond * float64(time.Second)))
		if due.After(end) {
			return
		}
		time.Sleep(time.Until(due))
	}
}

// printFigures prints a Markdown table with a column for each store.
func printFigures(title string, names []string, columns [][]figure) {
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
