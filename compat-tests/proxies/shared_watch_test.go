package proxies

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	. "etched.local/compat-tests/support/harness"
)

func createdWatch(t *testing.T, client *clientv3.Client, key string, options ...clientv3.OpOption) clientv3.WatchChan {
	t.Helper()
	// The watch must outlast all later steps of its test.
	ctx, cancel := context.WithTimeout(t.Context(), longTimeout)
	t.Cleanup(cancel)
	events := client.Watch(ctx, key, append(options, clientv3.WithCreatedNotify())...)
	require.True(t, (<-events).Created)
	return events
}

// putUntilShared writes a key until the proxy saves this many watches. It reads the events of these writes.
func putUntilShared(t *testing.T, proxy *Proxy, client *clientv3.Client, key string, saved int, watches ...clientv3.WatchChan) {
	t.Helper()
	Eventually(t, "the watchers share", func() bool {
		put(t, client, key, "v")
		for _, events := range watches {
			require.Len(t, (<-events).Events, 1)
		}
		return metric(t, proxy.Address, "/proxy/metrics", "etcd_grpc_proxy_watchers_coalescing_total") >= saved
	})
}

// Go's client drops a response that comes between the fragments for another watcher.
func TestSharedWatchLosesNoEventBetweenFragments(t *testing.T) {
	t.Parallel()
	const keys = 8
	proxy := before(t, Start(t, Etched))
	client := connect(t, proxy.Address)
	small := createdWatch(t, client, "small")
	putUntilShared(t, proxy, client, "small", 1, small, createdWatch(t, client, "small"))
	for key := range keys {
		put(t, client, fmt.Sprint("large/", key), strings.Repeat("v", 1<<20))
	}
	large := createdWatch(t, client, "large/", clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithFragment())
	writer := connect(t, proxy.Address)
	_, err := writer.Delete(soon(t), "large/", clientv3.WithPrefix())
	require.NoError(t, err)
	var written, seen []int64
	for isComplete := false; !isComplete; {
		select {
		case response := <-large:
			require.Equal(t, keys, len(response.Events))
			isComplete = true
		default:
		}
		written = append(written, put(t, writer, "small", "v"))
	}
	for response := range small {
		for _, event := range response.Events {
			seen = append(seen, event.Kv.ModRevision)
		}
		if len(seen) > 0 && seen[len(seen)-1] == written[len(written)-1] {
			break
		}
	}
	require.Equal(t, written, seen)
}

func TestSharedWatchEndsForUserWhoLosesPermission(t *testing.T) {
	t.Parallel()
	proxy := before(t, Start(t, Etched, "--bcrypt-cost=4"))
	must := func(_ any, err error) { require.NoError(t, err) }
	setup := connect(t, proxy.Address)
	for _, name := range []string{"root", "former"} {
		must(setup.UserAdd(soon(t), name, "p"))
		must(setup.UserGrantRole(soon(t), name, "root"))
	}
	must(setup.AuthEnable(soon(t)))
	login := func(name string) *clientv3.Client { return ClientAs(t, name, "p", proxy.Address) }
	// The clients of one user share a watch, although each has its own token.
	var watches []clientv3.WatchChan
	root := login("root")
	for saved, name := range []string{"root", "former"} {
		watches = append(watches, createdWatch(t, login(name), "k"), createdWatch(t, login(name), "k"))
		putUntilShared(t, proxy, root, "k", saved+1, watches...)
	}
	must(root.UserRevokeRole(soon(t), "former", "root"))
	put(t, root, "k", "secret")
	for i, count := range []int{1, 1, 0, 0} {
		require.Len(t, (<-watches[i]).Events, count, "watcher %d", i)
	}
}

func TestIdleWatchResumesAtLastProgressRevision(t *testing.T) {
	t.Parallel()
	server := Start(t, Etched)
	client := connect(t, before(t, server).Address)
	events := createdWatch(t, client, "quiet")
	put(t, client, "other", "v")
	revision := put(t, client, "other", "v")
	require.NoError(t, client.RequestProgress(soon(t)))
	require.Equal(t, revision, (<-events).Header.GetRevision())
	_, err := client.Compact(soon(t), revision)
	require.NoError(t, err)
	server.Stop(t)
	server.Restart(t)
	put(t, connect(t, server.Client), "quiet", "v")
	response := <-events
	require.NoError(t, response.Err())
	require.Len(t, response.Events, 1)
}
