package harness

// Ties the slots of package slots to tests.

import (
	"slices"
	"strings"
	"sync"
	"testing"

	"etched.local/compat-tests/process"
	"etched.local/compat-tests/slots"
)

// admission has the slots of a test and its subtests: one for each server that has run at the same time.
type admission struct {
	acquired sync.Once
	mu       sync.Mutex
	permit   *slots.Permit
	running  []*process.Process
}

// admissions maps the name of a test to its *admission.
var admissions sync.Map

// Admit waits until the machine has room for this many servers, unless the test or a parent is admitted already.
// The harness calls it before the first server of a test. Call it yourself, after t.Parallel, if the test starts
// servers without the harness, or sets a deadline before its first server.
func Admit(t testing.TB, servers int) { admit(t, servers) }

// admit returns nil in a process with its own network, because the parent process holds the slots.
func admit(t testing.TB, servers int) *admission {
	if HasOwnNetwork() {
		return nil
	}
	name := t.Name()
	for end := strings.LastIndex(name, "/"); end > 0; end = strings.LastIndex(name[:end], "/") {
		if parent, found := admissions.Load(name[:end]); found {
			return parent.(*admission)
		}
	}
	entry, _ := admissions.LoadOrStore(name, &admission{})
	a := entry.(*admission)
	a.acquired.Do(func() {
		permit := slots.Acquire(servers)
		a.mu.Lock()
		defer a.mu.Unlock()
		a.permit = permit
		t.Cleanup(func() {
			admissions.Delete(name)
			a.mu.Lock()
			defer a.mu.Unlock()
			permit.Release()
		})
	})
	return a
}

// count takes a slot for a server that has started, unless an earlier server has left one.
func (a *admission) count(server *process.Process) {
	if a == nil {
		return
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	a.running = slices.DeleteFunc(append(a.running, server), func(p *process.Process) bool { return !p.Alive() })
	if a.permit != nil {
		a.permit.Grow(len(a.running))
	}
}
