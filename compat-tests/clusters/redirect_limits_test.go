// Distance alone does not make a member unfit.
package clusters

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	. "etched.local/compat-tests/harness"
)

//test:timed
func TestADistantMemberRedirectsOnlyWhileItIsCutOff(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	members, relays := behindRelays(t, threeEtched, 150*time.Millisecond, redirectClients)
	far, single := members[2], client(t, members[2])
	// Calls wait at the member without a gap, for longer than any limit of an impairment.
	for range 8 {
		put(t, single, "k", "v")
		get(t, single, "k", "v")
	}
	require.False(t, hasRefused(far, "Put") || hasRefused(far, "Range"))

	isolate(relays, far, id(t, far))
	awaitImpairment(t, far, "no_leader")
	writesPass(t, clientOfAll(t, members), far)
}
