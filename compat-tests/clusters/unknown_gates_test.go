package clusters

import (
	"testing"

	"github.com/stretchr/testify/require"

	. "etched.local/compat-tests/support/harness"
)

func TestUnknownFeatureGateInEnvStopsEtchedButNotEtcd(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	const unknownGate = "ETCHED_FEATURE_GATES=FromALaterRelease=false"
	StartIn(t, Etcd, []string{unknownGate})
	s := Start(t, Etched)
	s.Stop(t)
	s.SetEnv(unknownGate)
	require.Contains(t, s.Refused(t), "FromALaterRelease")
}
