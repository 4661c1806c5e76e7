package main

// With the feature gate RedirectClients, a member refuses calls with the one error after which Go's library repeats a
// write. If the member has proposed that write, it is applied twice. So these rounds have writers that know all members,
// and wait long enough for the refusal and the repetition. Each write has a key of its own, whose changes the witness counts.

import (
	"context"
	"fmt"
	"math/rand"
	"strings"
	"sync"
	"time"

	"etched.local/compat-tests/robust/promises"
)

// redirectVariable adds to the gates of the flag. etcd ignores it.
const redirectVariable = "ETCHED_FEATURE_GATES=RedirectClients=true"

const oncePrefix, onceWriters = promises.KeysFrom + "once/", 2

// redirects is true for a third of the seeds. It has a generator of its own, so it changes no other choice of a plan.
func redirects(seed int64) bool { return rand.New(rand.NewSource(^seed)).Intn(3) == 0 }

// writeOnce writes until the context ends. It leaves all repetitions to the library.
func (p plan) writeOnce(ctx context.Context, addresses []string) error {
	client, err := connect(p.as(ordinary), addresses...)
	if err != nil {
		return err
	}
	defer client.Close()
	var writers sync.WaitGroup
	for writer := range onceWriters {
		writers.Go(func() {
			for n := 0; ctx.Err() == nil; n++ {
				callCtx, cancel := context.WithTimeout(ctx, patience+3*p.election())
				_, _ = client.Put(callCtx, fmt.Sprint(oncePrefix, writer, "/", n), "")
				cancel()
				time.Sleep(p.election() / 10)
			}
		})
	}
	writers.Wait()
	return nil
}

func validateWrittenOnce(changes []promises.Change) error {
	first := map[string]int64{}
	for _, change := range changes {
		if revision, known := first[change.Key]; known && strings.HasPrefix(change.Key, oncePrefix) {
			return fmt.Errorf("the put of %q was applied twice, at revisions %d and %d", change.Key, revision, change.Revision)
		}
		first[change.Key] = change.Revision
	}
	return nil
}
