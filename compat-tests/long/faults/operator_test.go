package faults

// An operator watches etched with default settings while the clients run, and ends the fault as `status` advises.

import (
	"context"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/stretchr/testify/require"

	"etched.local/compat-tests/support/harness"
)

// detectionDeadline is the time for a finding to come, after the fault is complete.
const detectionDeadline = 30 * time.Second

type operator struct {
	c *cluster
	// term is nil in the variants that nobody watches.
	term *terminal
	diagnosis
	watchCtx    context.Context
	cancelWatch context.CancelFunc
	watchers    sync.WaitGroup
	// detected is closed when a report has named the fault.
	detected chan struct{}
	commands sync.WaitGroup
}

func startOperator(c *cluster) *operator {
	o := &operator{c: c, detected: make(chan struct{})}
	if c.variant.name != onEtched {
		return o
	}
	o.term, o.symptoms, o.startTime, o.target = newTerminal(c), symptomsOfRow(c.t, c.row), c.faultStart, c.target.Name
	faulty := c.affected()
	if o.faulty != nil {
		faulty = o.faulty(c)
	}
	for _, m := range faulty {
		o.faultyNames = append(o.faultyNames, m.Name)
	}
	o.watchCtx, o.cancelWatch = context.WithCancel(c.t.Context())
	c.t.Cleanup(func() { o.watchers.Wait(); o.commands.Wait() })
	o.watchers.Go(func() { o.scrapes = keepScraping(o.watchCtx, c.members) })
	if o.cure == tooBrief {
		o.pollStatus()
	}
	return o
}

// startPolling is called when the fault is complete. A brief one is over by then, so `status` runs from its beginning.
func (o *operator) startPolling() {
	o.injected = time.Now()
	if o.term != nil && o.cure != tooBrief {
		o.pollStatus()
	}
}

func (o *operator) pollStatus() {
	o.watchers.Go(func() {
		for running := true; running; running = harness.Sleep(o.watchCtx, time.Second) {
			report := o.term.status(o.watchCtx)
			if o.watchCtx.Err() != nil {
				return
			}
			o.reports = append(o.reports, report)
			if o.advised != nil || !o.isDetectedBy(report, o.faultyNames) {
				continue
			}
			findings := o.matchingFindings(report)
			// While a starting member refuses connections, the advice is to read its log. The wait must be advised later.
			if o.cure == byWaiting && !slices.ContainsFunc(findings, finding.advisesWait) {
				continue
			}
			o.advised, o.detectedAfter = findings, report.endTime.Sub(o.startTime)
			close(o.detected)
			// These commands change nothing. Later they would prolong the fault, or have nothing to wait for.
			if o.cure == byWaiting || o.cure == byOperator {
				o.commands.Go(o.runCommands)
			}
		}
	})
}

// matchingFindings returns those that name a member.
func (o *operator) matchingFindings(report statusReport) []finding {
	return slices.DeleteFunc(slices.Clone(report.Findings), func(f finding) bool { return f.Member == "" || !o.matches(f, o.faultyNames) })
}

func (o *operator) runCommands() {
	for _, f := range o.advised {
		if !strings.Contains(f.Advice, o.cause) {
			o.c.t.Errorf("the advice of %s does not name the cause %q: %s", f.ID, o.cause, f.Advice)
		}
		if err := o.term.runAdvice(f); err != nil {
			o.c.t.Error(err)
		}
	}
	if o.cure == byWaiting {
		o.probesAfterWait = scrapeMembers(o.c.t.Context(), o.c.members[:1]).probes[o.target]
	}
}

// heal ends the fault. If that has no name yet, all variants keep it until the deadline.
func (o *operator) heal() {
	c := o.c
	if o.term != nil {
		if o.cure != tooBrief {
			// On a slow machine, the injection can take most of the fault's span.
			time.Sleep(time.Until(o.injected.Add(4*scrapeInterval + scrapeTimeout)))
			select {
			case <-o.detected:
			case <-time.After(time.Until(o.injected.Add(detectionDeadline))):
			}
		}
		o.cancelWatch()
		o.watchers.Wait()
	}
	c.lockstep.wait()
	switch {
	case o.advised != nil && o.cure == byCommand:
		// A stopped member stays away for as long as in the other variants.
		time.Sleep(time.Until(c.target.stopped.Add(faultDuration)))
		o.runCommands()
		o.term.actAsSystemd()
	case o.remedy != nil:
		o.remedy(c)
	default:
		c.row.heal(c)
	}
	if o.term != nil {
		o.watchers.Go(o.awaitHealth)
	}
}

// awaitHealth waits until `status` has no finding, and all probes pass.
func (o *operator) awaitHealth() {
	ctx, healed := o.c.t.Context(), time.Now()
	for o.isCleared = false; !o.isCleared && time.Since(healed) < stepDeadline && ctx.Err() == nil; {
		o.last = o.term.status(ctx)
		o.isCleared, o.clearedAfter = o.last.isQuiet() && len(o.matchingFindings(o.last)) == 0, time.Since(healed)
		for _, codes := range scrapeMembers(ctx, o.c.members).probes {
			o.isCleared = o.isCleared && codes == allProbesPass
		}
	}
}

// finish runs after the clients have ended.
func (o *operator) finish() {
	if o.term == nil {
		return
	}
	o.watchers.Wait()
	o.commands.Wait()
	if o.cure == byRestart && o.advised != nil && o.isCleared {
		o.c.row.inject(o.c)
		o.advised = o.matchingFindings(o.term.status(o.c.t.Context()))
		require.NotEmpty(o.c.t, o.advised, "the second fault is named")
		o.runCommands()
		o.term.actAsSystemd()
		o.awaitHealth()
	}
	evaluateAlerts(o.c.t, o.scrapes)
	o.c.save("monitor.log", o.timeline())
	diagnoses.add(o.c.row, o.columns(), o.evaluate())
}
