package harness

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestParallelSubtestsShareTheAdmissionOfTheirParentUntilItEnds(t *testing.T) {
	t.Run("parent", func(t *testing.T) {
		parent := admit(t, 1)
		require.Same(t, parent, admit(t, 3))
		for _, name := range []string{"a", "b/c"} {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				require.Same(t, parent, admit(t, 3))
			})
		}
	})
	_, isHeld := admissions.Load(t.Name() + "/parent")
	require.False(t, isHeld)
}

func TestOnlyAnOverloadStretchesATimeout(t *testing.T) {
	for load, seconds := range map[float64]time.Duration{0: 1, usualLoad: 1, 2 * usualLoad: 2, 1000: stretchAtMost} {
		require.Equal(t, seconds*time.Second, stretch(time.Second, load))
	}
}
