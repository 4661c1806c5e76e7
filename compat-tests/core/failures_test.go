// Package core has the tests with real servers that `cargo xtask test` runs: keys, transactions, watches, leases and
// etcdctl on etcd and on etched, the loss of a server, and a real kube-apiserver. They need neither root nor etchedutl.
package core

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	. "etched.local/compat-tests/support/harness"
)

// writers put a new key with each request, and record the revision of each acknowledged write.
type writers struct {
	count     atomic.Int64
	revisions sync.Map
	stop      func()
}

func startWriters(t *testing.T, client *clientv3.Client) *writers {
	ctx, cancel := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	w := &writers{stop: func() { cancel(); wg.Wait() }}
	t.Cleanup(w.stop)
	for writer := range 4 {
		wg.Go(func() {
			for n := 0; ctx.Err() == nil; n++ {
				key := fmt.Sprintf("key/%d/%d", writer, n)
				if response, err := client.Put(ctx, key, key); err == nil {
					w.revisions.Store(key, response.Header.Revision)
					w.count.Add(1)
				}
			}
		})
	}
	return w
}

// await waits until this many further writes have been acknowledged.
func (w *writers) await(t *testing.T, count int64) {
	t.Helper()
	target := w.count.Load() + count
	Eventually(t, "acknowledged writes", func() bool { return w.count.Load() >= target })
}

// requireStored checks that each acknowledged write is there, at its revision, and that no write was applied twice.
func (w *writers) requireStored(t *testing.T, client *clientv3.Client) *clientv3.GetResponse {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), Deadline)
	defer cancel()
	response, err := client.Get(ctx, "key/", clientv3.WithPrefix())
	require.NoError(t, err)
	stored := map[string]int64{}
	for _, pair := range response.Kvs {
		require.EqualValues(t, 1, pair.Version, "%s", pair.Key)
		require.Equal(t, pair.Key, pair.Value)
		stored[string(pair.Key)] = pair.ModRevision
	}
	for key, revision := range w.revisions.Range {
		require.Equal(t, revision, stored[key.(string)], key)
	}
	return response
}

func TestKilledServerKeepsEveryAcknowledgedWrite(t *testing.T) {
	t.Parallel()
	server := Start(t, Etched)
	for round := range 3 {
		t.Log("round", round)
		client := ClientOf(t, server)
		_, err := client.Delete(t.Context(), "key/", clientv3.WithPrefix())
		require.NoError(t, err)
		w := startWriters(t, client)
		w.await(t, 200)
		server.Kill()
		w.stop()
		server.Restart(t)
		w.requireStored(t, ClientOf(t, server))
	}
}

func TestLeaderKillLosesNoWritesOrEvents(t *testing.T) {
	t.Parallel()
	members := StartCluster(t, []Kind{Etched, Etched, Etched}).Members
	client := ClientOf(t, members...)
	events := client.Watch(t.Context(), "key/", clientv3.WithPrefix(), clientv3.WithRev(1))
	w := startWriters(t, client)
	w.await(t, 100)

	leader := -1
	Eventually(t, "a leader", func() bool {
		leader = slices.IndexFunc(members, func(member *Server) bool {
			status, err := client.Status(t.Context(), member.Client)
			return err == nil && status.Leader == status.Header.MemberId
		})
		return leader >= 0
	})
	members[leader].Kill()
	w.await(t, 100)
	w.stop()

	members[leader].Restart(t)
	var last int64
	for _, member := range members {
		last = w.requireStored(t, ClientOf(t, member)).Header.Revision
	}
	// Each revision after the first has one event. Closing the client ends a watch that hangs.
	ctx, cancel := context.WithTimeout(t.Context(), Deadline)
	defer cancel()
	defer context.AfterFunc(ctx, func() { client.Close() })()
	for next := int64(2); next <= last; {
		response, isOpen := <-events
		require.True(t, isOpen, "the watch ended before revision %d", next)
		require.NoError(t, response.Err())
		for _, event := range response.Events {
			require.Equal(t, next, event.Kv.ModRevision)
			next++
		}
	}
}
