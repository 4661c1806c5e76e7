// How much the member's data may grow while it sends a snapshot. This file has no build tag, so its tests run with the
// operator's.

package operator

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// snapshotGrowthMax bounds the growth, in KiB, between two samples that enclose a snapshot.
//
// An open snapshot keeps freed pages from being reused, so at worst the file grows by the pages of all revisions that
// are written meanwhile. The earlier file shows what a revision needs at most: its size, divided by the revisions that
// it holds. The bound doubles that, for the pages that commits copy.
func snapshotGrowthMax(before, after sample) int64 {
	held := max(1, before.revision-before.compacted)
	return 2 * before.values[memberData] * (after.revision - before.revision) / held
}

// withoutSnapshotGrowth removes from the member's data the new peaks that snapshots have caused. The file keeps these
// pages, and later snapshots reuse them. It also describes each snapshot whose growth exceeds its bound.
func withoutSnapshotGrowth(samples []sample) (corrected []sample, excesses []string) {
	corrected = slices.Clone(samples)
	// reusable is the space that earlier snapshots have added.
	var reusable int64
	// In the first quarter, the file also grows with the history.
	start := len(samples) / 4
	for i := start + 1; i < len(samples); i++ {
		// The last commits of a snapshot's time can reach the file after the next sample.
		if !samples[i].sawSnapshot && !samples[i-1].sawSnapshot {
			start = i
		} else {
			before, after := samples[start], samples[i]
			growth := after.values[memberData] - before.values[memberData]
			earlier := before.values[memberData] - corrected[start].values[memberData]
			bound := max(0, snapshotGrowthMax(corrected[start], after)-earlier)
			reusable = max(0, earlier+min(growth, bound))
			if growth > bound+before.values[memberData]*growthPercentMax/100 {
				excesses = append(excesses, fmt.Sprintf("%d KiB from %v to %v, with a bound of %d KiB", growth, before.elapsed, after.elapsed, bound))
			}
		}
		corrected[i].values[memberData] -= reusable
	}
	return corrected, excesses
}

// runWithSnapshots holds 600,000 revisions in 300,000 KiB, and writes 30,000 revisions between two samples. Each
// snapshot lasts for the interval before its sample, and makes the file grow by the given KiB. Its bound is 30,000 KiB
// for that interval, and as much for the next.
func runWithSnapshots(growths map[int]int64) []sample {
	samples := steadyRun(time.Hour)
	var grown int64
	for i := range samples {
		growth, hasSnapshot := growths[i]
		grown += growth
		samples[i].sawSnapshot = hasSnapshot
		samples[i].compacted = int64(i) * 30_000
		samples[i].revision = samples[i].compacted + 600_000
		samples[i].values[memberData] += grown
	}
	return samples
}

func TestGrowthCheckBoundsTheGrowthDuringSnapshots(t *testing.T) {
	for name, c := range map[string]struct {
		growths  map[int]int64
		isExcess bool
	}{
		"one step":                    {map[int]int64{300: 0, 500: 19 << 10, 600: 0}, false},
		"a slow snapshot":             {map[int]int64{500: 28_000, 501: 28_000, 502: 28_000, 503: 28_000}, false},
		"more than was written":       {map[int]int64{500: 100_000}, true},
		"pages that are never reused": {map[int]int64{400: 25_000, 420: 25_000, 440: 25_000, 460: 25_000}, true},
	} {
		t.Run(name, func(t *testing.T) {
			corrected, excesses := withoutSnapshotGrowth(runWithSnapshots(c.growths))
			grown, err := growingGauges(corrected)
			require.NoError(t, err)
			require.Equal(t, c.isExcess, len(excesses) > 0, excesses)
			require.Equal(t, c.isExcess, len(grown) > 0, grown)
		})
	}
}

func TestGrowthCheckDoesNotExcuseGrowthBetweenSnapshots(t *testing.T) {
	samples := runWithSnapshots(map[int]int64{300: 0, 500: 0})
	for i := 400; i < len(samples); i++ {
		samples[i].values[memberData] += 19 << 10
	}
	corrected, excesses := withoutSnapshotGrowth(samples)
	require.Empty(t, excesses)
	grown, err := growingGauges(corrected)
	require.NoError(t, err)
	require.Equal(t, []string{"member_data_kib"}, grown)
}
