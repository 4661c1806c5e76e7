// Package operator performs ordinary procedures, with their usual slips, on clusters of real processes. A seed chooses
// the procedures, the order of the members and the pauses. The same script runs on etcd, on etched, and on etched with
// AutoJoin. Meanwhile a supervisor restarts each member that exits, and a client writes at each member.
//
// There are three checks:
//
//  1. If etcd serves the right data after a procedure, so does etched (settle). After a restore, etched must do so
//     even if etcd does not, because etcd mixes histories.
//  2. etched never sets aside or overwrites the last sound copy of an acknowledged write (checkLastCopy).
//  3. Two sides never both acknowledge writes, unless the operator has asked for a new cluster (write).
//
// Without flags, fixed seeds run. For others:
//
//	go test ./long/operator -timeout 0 -v -args -seed 100 -rounds 50 [-only REGEX]
//
// The logs of a seed that fails stay in target/robust/operator-N. A seed repeats the script, but not the scheduling.
package operator

import (
	"cmp"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"etched.local/compat-tests/support/harness"
)

const (
	stepsOfSeed = 3
	fixedSeeds  = 3
)

var (
	firstSeed = flag.Int("seed", envInt("ETCHED_SEED", 1), "the first seed")
	rounds    = flag.Int("rounds", envInt("ETCHED_ROUNDS", fixedSeeds), "the number of seeds")
	only      = flag.String("only", "", "leave out the procedures whose names do not match")
)

func envInt(name string, defaultValue int) int {
	number, _ := strconv.Atoi(os.Getenv(name))
	return cmp.Or(number, defaultValue)
}

// flavour is a program with its settings.
type flavour string

const (
	etcd     flavour = "etcd"
	etched   flavour = "etched"
	autoJoin flavour = "etched-AutoJoin"
	// held has members of several releases. Those of etched hold the cluster version.
	held flavour = "held"
)

// step is a procedure with the seed of its choices.
type step struct {
	procedure
	seed uint64
}

// script deals the procedures like cards, so that a few seeds in a row have all of them.
func script(seed int) (steps []step) {
	for position := (seed - 1) * stepsOfSeed; position < seed*stepsOfSeed; position++ {
		order := rand.New(rand.NewPCG(uint64(position/len(procedures)), 0)).Perm(len(procedures))
		steps = append(steps, step{procedures[order[position%len(procedures)]], uint64(position)})
	}
	return steps
}

// outcome is what came of one step.
type outcome struct {
	// failure is why the cluster does not serve the right data afterwards.
	failure error
	// violations is what the second and third checks have found.
	violations []string
}

// runSteps gives each step the cluster that the one before has left, or a new one after a failure.
func runSteps(t *testing.T, f flavour, steps []step, logs string) (outcomes []outcome) {
	var c *cluster
	for number, s := range steps {
		if c == nil {
			c = &cluster{flavour: f, dir: t.TempDir(), logs: filepath.Join(logs, fmt.Sprint(f, "-", number))}
			c.isBeforeUpgrade = s.name == upgradeName
			if err := attempt(c.bootstrap); err != nil {
				t.Errorf("%s does not start: %v", f, err)
				c.close()
				return nil
			}
		}
		c.random = rand.New(rand.NewPCG(s.seed, 1))
		failure := attempt(func() {
			c.logf("== %s", s.name)
			s.perform(c)
			c.settle()
		})
		c.logf("== failure: %v", failure)
		outcomes = append(outcomes, outcome{failure, c.takeViolations()})
		if failure != nil || number == len(steps)-1 || steps[number+1].name == upgradeName {
			c.close()
			c = nil
		}
	}
	return outcomes
}

func compare(t *testing.T, steps []step, logs string) {
	flavours := []flavour{etcd, etched, autoJoin}
	outcomes := make([][]outcome, len(flavours))
	var wg sync.WaitGroup
	for number, f := range flavours {
		wg.Go(func() { outcomes[number] = runSteps(t, f, steps, logs) })
	}
	wg.Wait()
	if t.Failed() {
		return
	}
	for i, s := range steps {
		t.Log(s.name)
		mustServe := outcomes[0][i].failure == nil || strings.HasPrefix(s.name, "restore")
		for number, f := range flavours {
			result := outcomes[number][i]
			report := t.Logf
			if f != etcd && (result.violations != nil || mustServe) {
				report = t.Errorf
			}
			if result.failure != nil || result.violations != nil {
				report("    %s: failure: %v; harm: %q", f, result.failure, result.violations)
			}
		}
	}
}

func TestOperatorProceduresAreNoWorseThanOnEtcd(t *testing.T) {
	harness.NeedsEtched(t)
	require.Positive(t, *firstSeed)
	filter, err := regexp.Compile(*only)
	require.NoError(t, err)
	require.True(t, slices.ContainsFunc(procedures, func(p procedure) bool { return filter.MatchString(p.name) }), "no such procedure")
	for seed := *firstSeed; seed < *firstSeed+*rounds; seed++ {
		steps := slices.DeleteFunc(script(seed), func(s step) bool { return !filter.MatchString(s.name) })
		if len(steps) == 0 {
			continue
		}
		t.Run(fmt.Sprint("seed-", seed), func(t *testing.T) {
			t.Parallel()
			logs, err := filepath.Abs(fmt.Sprint("../../../target/robust/operator-", seed))
			require.NoError(t, err)
			require.NoError(t, os.RemoveAll(logs))
			compare(t, steps, logs)
			if t.Failed() {
				t.Log("the logs are in", logs)
			} else {
				require.NoError(t, os.RemoveAll(logs))
			}
		})
	}
}
