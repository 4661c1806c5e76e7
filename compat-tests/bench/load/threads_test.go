package main

import (
	"os"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestThreadTimesAreSummedByNameIncludingNewThreads(t *testing.T) {
	before := threadTimes{"1": {"network", 2}, "2": {"peers", 1}}
	after := threadTimes{"1": {"network", 5}, "2": {"peers", 3}, "3": {"network", 1}}
	require.Equal(t, map[string]float64{"network": 4, "peers": 2}, after.since(before))
	require.NotEmpty(t, readThreadTimes(os.Getpid()))
}
