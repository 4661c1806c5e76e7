package ctl

import (
	"encoding/binary"
	"fmt"
	"path"
	"path/filepath"
	"sync"
	"syscall"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	bolt "go.etcd.io/bbolt"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/encoding/protowire"

	"etched.local/compat-tests/support/harness"
)

// startInterceptingProxy returns the address of a gRPC proxy for a server. Before the proxy forwards a call, it runs
// `before` with the name of the method, and the number of its calls so far, starting at 1.
func startInterceptingProxy(t *testing.T, server *harness.Server, before func(method string, count int)) string {
	t.Helper()
	var mu sync.Mutex
	counts := map[string]int{}
	return harness.InterceptCalls(t, server, func(method string) error {
		mu.Lock()
		defer mu.Unlock()
		counts[method]++
		before(path.Base(method), counts[method])
		return nil
	})
}

// storedLeases returns the TTLs in a directory of etched by the ids of the leases. No server runs, so none can expire.
func storedLeases(t *testing.T, data string) map[int64]int64 {
	t.Helper()
	out := filepath.Join(t.TempDir(), "etcd")
	etchedutlOutput(t, "migrate", "--to", "etcd", "--data-dir", data, "--out-dir", out)
	database, err := bolt.Open(filepath.Join(out, "member/snap/db"), 0o600, &bolt.Options{ReadOnly: true})
	require.NoError(t, err)
	defer database.Close()
	ttls := map[int64]int64{}
	require.NoError(t, database.View(func(tx *bolt.Tx) error {
		return tx.Bucket([]byte("lease")).ForEach(func(id, row []byte) error {
			// The id is the first field of the row, and the TTL the second.
			_, _, idLength := protowire.ConsumeField(row)
			ttl, _ := protowire.ConsumeVarint(row[idLength+1:])
			ttls[int64(binary.BigEndian.Uint64(id))] = int64(ttl)
			return nil
		})
	}))
	return ttls
}

func TestLiveCopyDoesNotReviveLeasesRevokedAtTheEnd(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	const kept, shortLived, revokedAfterItsTTLWasRead, revokedAfterTheLastChange, grantedLate = 1, 2, 3, 4, 5
	src, out := source(t), filepath.Join(t.TempDir(), "out")
	grant := func(id int64) {
		_, err := src.Lease.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{ID: id, TTL: 600})
		assert.NoError(t, err)
		_, err = src.KV.Put(t.Context(), &pb.PutRequest{Key: fmt.Append(nil, "lock/", id), Lease: id})
		assert.NoError(t, err)
	}
	revoke := func(id int64) {
		_, err := src.Lease.LeaseRevoke(t.Context(), &pb.LeaseRevokeRequest{ID: id})
		assert.NoError(t, err)
	}
	grant(kept)
	grant(revokedAfterItsTTLWasRead)
	grant(revokedAfterTheLastChange)
	lists, hasCaughtUp := 0, false
	proxy := startInterceptingProxy(t, src.Server, func(method string, count int) {
		if method == "LeaseLeases" {
			lists = count
		}
		switch {
		case method == "LeaseLeases" && count == 1:
			// The events of this lease arrive after the list.
			grant(shortLived)
			revoke(shortLived)
		case method == "AuthStatus" && lists == 1 && !hasCaughtUp:
			// This call asks for the revision up to which the copy goes.
			hasCaughtUp = true
			revoke(revokedAfterItsTTLWasRead)
			grant(grantedLate)
		case method == "LeaseLeases" && count == 2:
			revoke(revokedAfterTheLastChange)
		}
	})
	following := copyFrom(t, proxy, out, "--follow")
	following.says("caught up with the source", 1)
	following.signal(syscall.SIGINT)
	following.wait()
	require.True(t, following.command.ProcessState.Success(), following.stderr.String())
	// The copy still has the key of the last lease, so that lease must expire there.
	require.Equal(t, map[int64]int64{kept: 600, grantedLate: 600, revokedAfterTheLastChange: 1}, storedLeases(t, out))
	require.Contains(t, following.stdout.String(), "the source has newer writes")
}
