package clusters

import (
	"os/exec"
	"strings"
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

func TestRollbackToAnEarlierReleaseRequiresRemovingUnknownGates(t *testing.T) {
	t.Parallel()
	Needs(t, "$ETCHED_OLD_BIN")
	help, err := exec.Command(Binary("etched_old"), "--help").CombinedOutput()
	require.NoError(t, err)
	gate := "HideUnjoinedMember"
	if strings.Contains(string(help), gate) {
		gate = "FromALaterRelease"
	}
	s := Start(t, Etched)
	s.Stop(t)
	s.Kind = "etched_old"
	s.SetEnv("ETCHED_FEATURE_GATES=" + gate + "=false")
	require.Contains(t, s.Refused(t), gate)
	s.SetEnv("ETCHED_FEATURE_GATES=")
	s.Restart(t)
}
