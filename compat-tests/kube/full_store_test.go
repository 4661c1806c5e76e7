package kube

import (
	"crypto/rand"
	"encoding/base64"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etched.local/compat-tests/support/harness"
)

func TestStoreFilledByEventsAcceptsWritesAfterTheyExpire(t *testing.T) {
	harness.NeedsEtched(t)
	t.Parallel()
	options := Options{StoreFlags: []string{"--quota-backend-bytes=8000000", "--feature-gates=CompactNearQuota=true"}}
	cluster := func(t *testing.T, kind harness.Kind) *Cluster { return start(t, kind, options) }
	onEach(t, []harness.Kind{harness.Etched}, func(c *Case) {
		events, payload := resources[1], make([]byte, 150_000)
		for i := 0; ; i++ {
			require.Less(c, i, 200, "the store is not full")
			_, _ = rand.Read(payload)
			event := events.object(c, itemName(i), base64.StdEncoding.EncodeToString(payload))
			response := c.Ask(http.MethodPost, events.path(c), event)
			if strings.Contains(string(response.Body), "database space exceeded") {
				break
			}
			require.Equal(c, http.StatusCreated, response.Code)
		}
		create := func() int { return c.Ask(http.MethodPost, c.ConfigMaps(), configMap("after", "1")).Code }
		require.Equal(c, http.StatusInternalServerError, create())

		// Events expire with their leases.
		store, revoked := c.StoreClient(), map[int64]bool{}
		for _, event := range need(store.Get(c.Context(), defaultPrefix+"events/", clientv3.WithPrefix())).Kvs {
			if !revoked[event.Lease] {
				revoked[event.Lease] = true
				need(store.Revoke(c.Context(), clientv3.LeaseID(event.Lease)))
			}
		}
		harness.WithinSlowly(c, Deadline, "a write", func() bool { return create() == http.StatusCreated })
		require.Len(c, c.List(c.ConfigMaps()).Items, 1)
		c.ForgiveComplaints() // the store was full
	}, cluster)
}
