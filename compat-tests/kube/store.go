package kube

import (
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/client/v3"

	"etched.local/compat-tests/support/harness"
)

// Prefix under which an apiserver keeps everything, unless told otherwise.
const defaultPrefix = "/registry/"

// StoreClient is a client of the store itself, to see what the apiserver did there.
func (c *Case) StoreClient() *clientv3.Client {
	c.Helper()
	config := clientv3.Config{Endpoints: []string{c.Store.Client}, DialKeepAliveTime: 30 * time.Second}
	if c.options.Secured {
		config.TLS = c.keys.store.Trusting(c, c.client)
	}
	return harness.NewClient(c, config)
}

// ExpectEqualHashes compares the members at the current revision, unless they have compacted different revisions.
func (c *Case) ExpectEqualHashes() {
	c.Helper()
	client := c.StoreClient()
	revision := need(client.Get(c.Context(), "any")).Header.Revision
	hashes := map[int64]uint32{}
	for _, s := range c.Members {
		c.Eventually(s.Name()+" has the revision", func() bool {
			response, err := client.HashKV(c.Context(), s.Client, revision)
			if err != nil {
				return false
			}
			if other, found := hashes[response.CompactRevision]; found {
				require.Equal(c, other, response.Hash, "%s (%s)", s.Name(), s.Kind)
			}
			hashes[response.CompactRevision] = response.Hash
			return true
		})
	}
}

// StoreMetric adds up the samples of one of the store's metrics.
func (c *Case) StoreMetric(name string, labels ...string) float64 {
	c.Helper()
	return sumOf([]byte(c.Store.Metrics(c)), name, labels)
}

// Metric adds up the samples of one of the apiserver's metrics.
func (c *Case) Metric(name string, labels ...string) float64 {
	c.Helper()
	value, err := c.Apiserver().Metric(c.Context(), name, labels...)
	require.NoError(c, err)
	return value
}
