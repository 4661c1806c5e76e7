package faults

// Applications use a client library as its documentation shows, and never repeat what has failed. Go's client hides
// most of what happens to a connection, and these libraries do not.
//
// One program for each language runs the applications of all clusters of a play. The programs are in ../client-versions.
// A program prints `started`, and then reads lines with tabs between the fields:
//
//	start NAME URL,URL... USER PASSWORD CA_FILE   starts an application; the last three may be empty
//	spread                                        lets applications use all their URLs, and not only the first
//
// It prints NAME HOLDING KIND DETAIL for all that an application sees. The kind is `ok`, `error` if the library goes on,
// `end` if it does not, or `waiting`. These are the holdings:
//
//	holding    key                        `ok` for each
//	calls      calls/NAME                 write, one a second; the detail is the member's ID
//	watch      election/pulse/leader      event; the detail is the version
//	lease      leased/NAME                renewal
//	lock       /locks/NAME/lock           renewal, after the lock is taken
//	leader     election/NAME/leader       renewal, after the election is won
//	waiter     /locks/NAME/waiter         lock that it takes; the test holds the lock until the cluster has recovered
//	candidate  election/NAME/candidate    election that it wins; the test leads until then
//	observer   election/pulse             value that the leader proclaims; the detail is the value
//
// The watch, the waiter, the candidate and the observer use an idle client, so that its simple token can expire.

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etched.local/compat-tests/support/harness"
)

const (
	observedElection = "election/pulse"
	observedKey      = observedElection + "/leader"
	// recoveryDeadline is the time that a library gets after the recovery. Some pause for 30 s between two connections.
	recoveryDeadline = 40 * time.Second
)

var allHoldings = []string{"calls", "watch", "lease", "lock", "waiter", "leader", "candidate", "observer"}

// library is a client library, with what it offers.
type library struct {
	// language is the name of its program. The client of the JSON gateway is part of this test.
	language, title string
	hasOneEndpoint  bool
	// cannotLogIn is whether the library fails at every server with authentication, also at etcd.
	cannotLogIn bool
	unsupported []string
}

var libraries = []library{
	{language: "python", title: "Python etcd3", hasOneEndpoint: true, unsupported: []string{"leader", "candidate", "observer"}},
	{language: "java", title: "jetcd"},
	{language: "node", title: "Node.js etcd3", unsupported: []string{"waiter"}},
	{language: "rust", title: "Rust etcd-client"},
	// It calls Status before it logs in.
	{language: "erlang", title: "eetcd", hasOneEndpoint: true, cannotLogIn: true},
	{language: "json", title: "JSON gateway", hasOneEndpoint: true},
}

// builtProgram is an entry of the list that build.py writes.
type builtProgram struct {
	Name, Missing string
	Command       []string
}

// builtPrograms returns the programs of these languages. One that could not be built is a skipped subtest.
func builtPrograms(t *testing.T, languages ...string) []builtProgram {
	text, err := os.ReadFile(os.Getenv("APPLICATIONS"))
	require.NoError(t, err)
	var programs []builtProgram
	require.NoError(t, json.Unmarshal(text, &programs))
	return slices.DeleteFunc(programs, func(p builtProgram) bool {
		if !slices.Contains(languages, p.Name) {
			return true
		}
		if p.Missing != "" {
			t.Run(p.Name, func(t *testing.T) { t.Skip(p.Missing) })
		}
		return p.Missing != ""
	})
}

// program is a running builtProgram.
type program struct {
	input   io.Writer
	started chan struct{}
	// applications has an *application for each name.
	applications sync.Map
}

// startProgram returns the program, and the function that ends it.
func startProgram(t *testing.T, built builtProgram) (*program, func()) {
	run, end := startDialogue(t, built.Name, inOwnSession(built.Command...))
	p := &program{input: run.Input, started: make(chan struct{})}
	go func() {
		lines := bufio.NewScanner(run.Output)
		lines.Scan()
		close(p.started)
		for lines.Scan() {
			fields := strings.SplitN(lines.Text(), "\t", 4)
			if app, ok := p.applications.Load(fields[0]); ok && len(fields) == 4 {
				app.(*application).report(fields[1], fields[2], fields[3])
			}
		}
	}()
	return p, end
}

func (p *program) send(t *testing.T, fields ...string) {
	_, err := io.WriteString(p.input, strings.Join(fields, "\t")+"\n")
	require.NoError(t, err)
}

// application is one user of a library.
type application struct {
	library   library
	name      string
	endpoints []string

	mu sync.Mutex
	// reports has the reports of each holding.
	reports map[string]history
}

func (a *application) report(holding, kind, detail string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.reports[holding] = append(a.reports[holding], report{time.Now(), kind, detail})
}

func (a *application) history(holding string) history {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.reports[holding]
}

// key returns the name of a lock or an election, or the key of a lease. It is empty for other holdings.
func (a *application) key(holding string) string {
	switch holding {
	case "lease":
		return "leased/" + a.name
	case "lock", "waiter":
		return lockPrefix + a.name + "/" + holding
	case "leader", "candidate":
		return "election/" + a.name + "/" + holding
	}
	return ""
}

// rivalKeys are the keys that keep the waiter and the candidate waiting. Python's lock is the key itself.
func (a *application) rivalKeys() []string {
	return []string{a.key("waiter"), a.key("waiter") + "/rival", a.key("candidate") + "/rival"}
}

// hasKey is whether one of these keys belongs to the holding.
func (a *application) hasKey(holding string, keys []string) bool {
	return slices.ContainsFunc(keys, func(key string) bool {
		return strings.HasPrefix(key, a.key(holding)) && !slices.Contains(a.rivalKeys(), key)
	})
}

// applicationSet has the applications of one cluster.
type applicationSet struct {
	c            *cluster
	applications []*application
	// established has the holdings that worked before the fault.
	established map[fateKey]bool
}

// startApplications returns when all holdings work. Their streams begin at the target, or luck would decide whether they
// meet the fault. For jetcd, which offers no way to choose, the other members refuse new connections until then.
func startApplications(c *cluster, programs map[string]*program) *applicationSet {
	ts := &applicationSet{c: c, established: map[fateKey]bool{}}
	for language, p := range programs {
		select {
		case <-p.started:
		case <-time.After(stepDeadline):
			c.t.Fatal(language, " does not start")
		}
	}
	for _, m := range c.others {
		m.filter("tcp dport { 2379, " + tlsPort + " } tcp flags == syn reject with tcp reset")
	}
	ts.startPulse()
	// A JVM needs the longest to start, and would compete with the others for the CPUs.
	ts.establish(programs, func(l library) bool { return l.language == "java" })
	for _, m := range c.others {
		m.filter("")
	}
	ts.establish(programs, func(l library) bool { return l.language != "java" })
	// Node's switch applies to the applications of all clusters.
	c.lockstep.wait()
	for _, p := range programs {
		p.send(c.t, "spread")
	}
	ts.await(stepDeadline, func(a *application, holding string, _ []string) bool {
		return a.library.language != "java" || holding != "calls" || a.history(holding).distinctDetails() == len(a.endpoints)
	})
	return ts
}

// establish starts the applications of some libraries, and waits until their holdings work or have ended.
func (ts *applicationSet) establish(programs map[string]*program, isChosen func(library) bool) {
	for _, l := range libraries {
		if l.cannotLogIn && ts.c.row.hasPassword {
			continue
		}
		if p := programs[l.language]; isChosen(l) && (p != nil || l.language == "json") {
			ts.start(l, p, ts.c.clientEndpoints()[:1])
			if !l.hasOneEndpoint {
				ts.start(l, p, ts.c.clientEndpoints())
			}
		}
	}
	ts.await(stepDeadline, func(a *application, holding string, keys []string) bool {
		reports := a.history(holding)
		works := reports.has("ok") || reports.has("waiting") || isWaiter(holding) && a.hasKey(holding, keys)
		ts.established[ts.fateKey(a, holding)] = works
		return works || reports.has("end")
	})
}

func (ts *applicationSet) witness() *clientv3.Client { return ts.c.others[1].admin }

// startPulse proclaims the time twice a second.
func (ts *applicationSet) startPulse() {
	pulse := func(ctx context.Context) error {
		_, err := ts.witness().Put(ctx, observedKey, fmt.Sprint(time.Now().UnixMilli()))
		return err
	}
	ts.c.must("the first pulse", pulse)
	var wg sync.WaitGroup
	ts.c.t.Cleanup(wg.Wait)
	wg.Go(func() {
		for ctx := ts.c.t.Context(); harness.Sleep(ctx, time.Second/pulsesPerSecond); {
			_ = retry(ctx, pulse)
		}
	})
}

func (ts *applicationSet) start(l library, p *program, endpoints []string) {
	c, caFile := ts.c, ""
	a := &application{library: l, reports: map[string]history{}}
	a.name = fmt.Sprintf("host%d-%s-%d", c.target.number, l.language, len(endpoints))
	for _, endpoint := range endpoints {
		url := "http://" + endpoint
		if c.row.hasTLS {
			url, caFile = "https://"+strings.Replace(endpoint, ":2379", ":"+tlsPort, 1), c.authority.File
		}
		a.endpoints = append(a.endpoints, url)
	}
	ts.applications = append(ts.applications, a)
	ts.changeRivals(a, func(key string) clientv3.Op { return clientv3.OpPut(key, "") })
	if p == nil {
		startGatewayApplication(c, a)
		return
	}
	p.applications.Store(a.name, a)
	p.send(c.t, "start", a.name, strings.Join(a.endpoints, ","), c.user.name, c.user.password, caFile)
}

func (ts *applicationSet) changeRivals(a *application, change func(key string) clientv3.Op) {
	var operations []clientv3.Op
	for _, key := range a.rivalKeys() {
		operations = append(operations, change(key))
	}
	ts.c.must("the rivals of "+a.name+" change", func(ctx context.Context) error {
		_, err := ts.witness().Txn(ctx).Then(operations...).Commit()
		return err
	})
}

// keys returns those of all locks, elections and leases.
func (ts *applicationSet) keys() (keys []string) {
	ts.c.must("the keys are listed", func(ctx context.Context) error {
		keys = nil
		for _, prefix := range []string{lockPrefix, "election/", "leased/"} {
			response, err := ts.witness().Get(ctx, prefix, clientv3.WithPrefix(), clientv3.WithKeysOnly())
			if err != nil {
				return err
			}
			for _, kv := range response.Kvs {
				keys = append(keys, string(kv.Key))
			}
		}
		return nil
	})
	return keys
}

func (ts *applicationSet) each(do func(a *application, holding string)) {
	for _, a := range ts.applications {
		for _, holding := range allHoldings {
			if !slices.Contains(a.library.unsupported, holding) {
				do(a, holding)
			}
		}
	}
}

// await returns when the condition is true for all holdings, or the time is up.
func (ts *applicationSet) await(limit time.Duration, condition func(a *application, holding string, keys []string) bool) {
	for start := time.Now(); ; time.Sleep(500 * time.Millisecond) {
		keys, isDone := ts.keys(), true
		ts.each(func(a *application, holding string) { isDone = condition(a, holding, keys) && isDone })
		if isDone || time.Since(start) > limit {
			return
		}
	}
}

func (ts *applicationSet) fateKey(a *application, holding string) fateKey {
	return fateKey{a.library.title, len(a.endpoints) > 1, ts.c.row.hasPassword, holding}
}

// finish is called when all members serve again. It lets the waiters and candidates win, and returns what became of each
// holding.
func (ts *applicationSet) finish() fates {
	c, results := ts.c, fates{}
	r := recovery{faultStart: c.faultStart, at: time.Now()}
	c.must("the pulse is read", func(ctx context.Context) error {
		response, err := ts.witness().Get(ctx, observedKey)
		if err == nil {
			r.version = response.Kvs[0].Version
		}
		return err
	})
	for _, a := range ts.applications {
		ts.changeRivals(a, func(key string) clientv3.Op {
			// A repeated deletion must not take the lock from Python's waiter, whose key has a value.
			isRival := clientv3.Compare(clientv3.Value(key), "=", "")
			return clientv3.OpTxn([]clientv3.Cmp{isRival}, []clientv3.Op{clientv3.OpDelete(key)}, nil)
		})
	}
	ts.await(recoveryDeadline, func(a *application, holding string, _ []string) bool {
		return a.history(holding).fate(holding, r).loss != silent
	})
	c.lockstep.wait()
	keys, log := ts.keys(), fmt.Sprintf("the fault of %s began at %v, and was over after %.1f s\n",
		c.target.Name, c.faultStart.UTC(), r.at.Sub(c.faultStart).Seconds())
	ts.each(func(a *application, holding string) {
		reports := a.history(holding)
		f := reports.fate(holding, r)
		switch {
		case f.loss == wonTooEarly:
			c.violation("%v %s", ts.fateKey(a, holding), wonTooEarly)
		case !ts.established[ts.fateKey(a, holding)]:
			f.loss = neverWorked
		case f.loss == "" && a.key(holding) != "" && !isWaiter(holding) && !a.hasKey(holding, keys):
			f.loss = "its key is gone"
		}
		results[ts.fateKey(a, holding)] = f
		log += fmt.Sprintf("%v: %v\n%s", ts.fateKey(a, holding), f, reports.timeline(c.faultStart))
	})
	c.save("applications.log", log)
	return results
}
