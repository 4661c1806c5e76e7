package faults

import (
	"context"
	"crypto/rand"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etched.local/compat-tests/support/harness"
)

// The load average lags behind a burst of other programs. So the test waits for a series of quiet rounds. A finding that is
// not about speed fails it at once.
func TestLoadCompactionAndBackupProduceNoStatusFinding(t *testing.T) {
	const rounds = 4
	harness.Needs(t, "namespaces", "ip", "nsenter", "$ETCD3_PYTHON")
	harness.NeedsEtched(t)
	harness.Promtool(t)
	createBridges(t)
	go machineStalls.observe(t.Context())
	c := startCluster(t, row{name: "healthy"}, variant{name: onEtched, kind: harness.Etched}, newBarrier(1))
	c.chooseTarget(true)
	c.faultStart = time.Now()
	w, term := startWorkload(c), newTerminal(c)
	w.streams.Go(func() { term.shell(w.streamCtx, "", "etchedutl backup run --to backup") })
	c.must("the backup has begun", func(ctx context.Context) error {
		return term.runAdvice(finding{Command: "etchedutl backup verify --from backup"})
	})
	for _, m := range c.members {
		w.streams.Go(func() {
			for n := 0; harness.Sleep(w.streamCtx, 5*time.Millisecond); n++ {
				_, _ = m.admin.Put(w.streamCtx, fmt.Sprint("load/", n%100), strings.Repeat(rand.Text(), 40))
			}
		})
	}
	revision := w.pulseAt(time.Now())
	var quiet []*scrape
	for deadline := time.Now().Add(stepDeadline); len(quiet) < rounds; {
		require.True(t, time.Now().Before(deadline), "no %d quiet rounds in a row:\n%s", rounds, term.transcript.Tail(20))
		reports := make(chan statusReport, 1)
		w.streams.Go(func() { reports <- term.status(w.streamCtx) })
		c.must("the compaction", func(ctx context.Context) error {
			_, err := c.target.admin.Compact(ctx, revision, clientv3.WithCompactPhysical())
			return ignoreError(err, rpctypes.ErrCompacted)
		})
		// The backup and the watches get one round to pass this revision.
		revision = w.pulseAt(time.Now())
		s, report := scrapeMembers(t.Context(), c.members), <-reports
		for _, f := range report.Findings {
			require.True(t, strings.HasSuffix(f.ID, "-slow") || machineStalls.stalled(report.startTime, report.endTime), "%+v", f)
		}
		if quiet = append(quiet, &s); !report.isQuiet() || machineStalls.stalled(s.startTime, s.endTime) {
			t.Logf("a round is not quiet: status exits with %d: %s", report.exitCode, describe(report.Findings))
			quiet = nil
		}
	}
	for _, s := range quiet {
		for name, codes := range s.probes {
			assert.Equal(t, allProbesPass, codes, name)
		}
	}
	evaluateAlerts(t, quiet)
	// A rate needs two scrapes.
	for _, alert := range commonAlerts(quiet[1:]) {
		t.Log("pending: ", alert)
		isAboutSpeed := strings.Contains(alert, "Slow") || strings.Contains(alert, "Durations")
		assert.True(t, isAboutSpeed && isOverloaded(), alert)
	}
	assert.NotContains(t, term.transcript.String(), "$ etchedutl backup run", "the backup has ended")
}
