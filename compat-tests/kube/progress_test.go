package kube

import (
	"testing"

	"etched.local/compat-tests/support/harness"
	"github.com/stretchr/testify/require"
)

// A list with resourceVersion=0 shows the revision of the watch cache, and makes the apiserver request no progress.
func TestWatchCacheTracksUnrelatedWritesAfterConsistentList(t *testing.T) {
	harness.NeedsEtched(t)
	Plain.OnEtched(t, func(c *Case) {
		store := c.StoreClient()
		path := c.Path("v1", "podtemplates")
		write := func() int64 {
			response, err := store.Put(c.Context(), "/unwatched", "")
			require.NoError(c, err)
			return response.Header.Revision
		}
		cacheFollows := func() bool {
			write()
			c.List(path)
			written := write()
			for range 5 {
				if revision(c.List(query(path, "resourceVersion", "0")).Metadata.ResourceVersion) >= written {
					return true
				}
			}
			return false
		}
		// The periodic notification can explain one success, but not three in a row.
		c.Eventually("the cache follows three writes in a row", func() bool { return cacheFollows() && cacheFollows() && cacheFollows() })
	})
}
