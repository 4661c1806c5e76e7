package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	watchedKey, unwatchedKey = "watched", "unwatched"
	// putPause is the time from the response to a Put until the next Put on that connection.
	putPause = 100 * time.Millisecond
	// delayLimit is the longest delay that etcd's TestWatchDelayForEvent accepts.
	delayLimit = 150 * time.Millisecond
	tickEvery  = 5 * time.Millisecond
)

// span is the start and the end of a call, relative to the start of the run.
type span struct{ from, to time.Duration }

// timeline holds the calls of one run, so that a late event can be compared with what else happened at that time.
type timeline struct {
	began                 time.Time
	duration              time.Duration
	puts, idlePuts, ticks []span
}

// runWatchDelay measures the time from a Put to its event, while clients list all keys over the same connection. A
// ticker, Puts over an idle connection and the kernel's TCP counters help to find the cause of a delay.
func runWatchDelay(ctx context.Context, b *bench) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	idle, err := dial(b.endpoints[0])
	if err != nil {
		return err
	}
	defer idle.Close()
	if err := errors.Join(runFill(ctx, b), readOne(ctx, idle, b.key(b.first))); err != nil {
		return err
	}
	watch := b.conns[0].Watch(ctx, watchedKey, clientv3.WithCreatedNotify())
	if created := <-watch; !created.Created {
		return errors.Join(errors.New("the watch was not created"), created.Err())
	}
	before, err := tcpCounters()
	if err != nil {
		return err
	}
	if err := b.measure("events", func() *outcome { return b.eventsBesideLists(ctx, watch, idle) }); err != nil {
		return err
	}
	after, err := tcpCounters()
	for name, count := range after {
		b.report.Values[name] = count - before[name]
	}
	return err
}

func (b *bench) eventsBesideLists(ctx context.Context, watch clientv3.WatchChan, idle *clientv3.Client) *outcome {
	t := &timeline{began: time.Now(), duration: time.Duration(b.seconds * float64(time.Second))}
	// The channel has room for the events of all Puts, so the receiver never waits.
	arrivals := make(chan time.Duration, t.duration/putPause+1)
	go func() {
		for response := range watch {
			for range response.Events {
				arrivals <- time.Since(t.began)
			}
		}
	}()
	put := func(conn *clientv3.Client, key string) func() error {
		return func() error {
			_, err := conn.Put(ctx, key, "0")
			return err
		}
	}
	var loops sync.WaitGroup
	var putErr, idleErr error
	loops.Go(func() { t.puts, putErr = t.repeat(putPause, put(b.conns[0], watchedKey)) })
	loops.Go(func() { t.idlePuts, idleErr = t.repeat(putPause, put(idle, unwatchedKey)) })
	loops.Go(func() { t.ticks, _ = t.repeat(0, func() error { time.Sleep(tickEvery); return nil }) })
	lists := drive(ctx, b.workload(b.listAll))
	b.report.Values["lists per second"] = float64(lists.operations) / time.Since(t.began).Seconds()
	loops.Wait()
	events := t.delays(arrivals, &b.report)
	if err := errors.Join(lists.first, putErr, idleErr); err != nil {
		events.failed(err)
	}
	return events
}

// listAll decodes the response, unlike countKeys, because that work also delays the events of a real client.
func (b *bench) listAll(ctx context.Context, _ int, _ int64, _ time.Time) error {
	answer, err := b.conns[0].Get(ctx, "", clientv3.WithPrefix())
	if err == nil && int64(len(answer.Kvs)) < b.keys {
		return fmt.Errorf("%d keys of %d", len(answer.Kvs), b.keys)
	}
	return err
}

// repeat makes one call after another until the run ends or a call fails. It returns the calls that succeeded.
func (t *timeline) repeat(pause time.Duration, call func() error) (calls []span, err error) {
	for from := time.Since(t.began); from < t.duration; from = time.Since(t.began) {
		if err := call(); err != nil {
			return calls, err
		}
		calls = append(calls, span{from, time.Since(t.began)})
		time.Sleep(pause)
	}
	return calls, nil
}

// delays pairs the Puts with their events, which arrive in the same order. It adds a note for each late event.
func (t *timeline) delays(arrivals <-chan time.Duration, r *report) *outcome {
	events, late := &outcome{}, 0
	for _, put := range t.puts {
		delay := span{from: put.from}
		select {
		case delay.to = <-arrivals:
		case <-time.After(eventsLate):
			events.failed(fmt.Errorf("%d Puts had only %d events", len(t.puts), events.operations))
			return events
		}
		events.operations++
		events.latency.add(delay.to - delay.from)
		if delay.to-delay.from > delayLimit {
			late++
			oversleep, idlePut := t.worstDuring(delay)
			r.Notes = append(r.Notes, fmt.Sprintf(
				"at %.3f s (%s UTC): event %.0f ms, its Put %.0f ms, ticker oversleep %.0f ms, idle connection's Put %.0f ms",
				put.from.Seconds(), t.began.Add(put.from).UTC().Format("15:04:05.000"),
				milliseconds(delay.to-delay.from), milliseconds(put.to-put.from), oversleep, idlePut))
		}
	}
	r.Values["late events"] = float64(late)
	r.Values["worst oversleep"], r.Values["worst idle put"] = t.worstDuring(span{0, t.duration})
	return events
}

// worstDuring returns the ticker's worst oversleep and the idle connection's slowest Put, in milliseconds. It counts the
// whole duration of each call that overlaps `period`.
func (t *timeline) worstDuring(period span) (oversleep, idlePut float64) {
	longest := func(calls []span) (worst time.Duration) {
		for _, call := range calls {
			if call.from <= period.to && call.to >= period.from {
				worst = max(worst, call.to-call.from)
			}
		}
		return worst
	}
	return milliseconds(max(0, longest(t.ticks)-tickEvery)), milliseconds(longest(t.idlePuts))
}

// tcpCounters returns the kernel's TCP counters by name. They cover all connections in the network namespace.
func tcpCounters() (map[string]float64, error) {
	counters := map[string]float64{}
	for _, path := range []string{"/proc/net/snmp", "/proc/net/netstat"} {
		text, err := os.ReadFile(path)
		if err != nil {
			return nil, err
		}
		// Each line of names is followed by a line of values. Both start with the protocol.
		for lines := strings.Split(string(text), "\n"); len(lines) >= 2; lines = lines[2:] {
			names, counts := strings.Fields(lines[0]), strings.Fields(lines[1])
			if !strings.HasPrefix(lines[0], "Tcp") {
				continue
			}
			for i := 1; i < min(len(names), len(counts)); i++ {
				if counters[names[i]], err = strconv.ParseFloat(counts[i], 64); err != nil {
					return nil, fmt.Errorf("%s: %w", path, err)
				}
			}
		}
	}
	return counters, nil
}
