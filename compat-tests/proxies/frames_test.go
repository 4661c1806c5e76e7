package proxies

import (
	"testing"

	"github.com/stretchr/testify/assert"

	"etched.local/compat-tests/support/frames"
	. "etched.local/compat-tests/support/harness"
)

func TestProxiedStreamsHaveTheFramesOfAnEtcdServer(t *testing.T) {
	t.Parallel()
	for _, gzip := range []bool{false, true} {
		expected := map[string]string{}
		frames.Streams(t, Start(t, Etcd).Client, gzip, func(step, seen string) { expected[step] = seen })
		frames.Streams(t, before(t, Start(t, Etched)).Address, gzip, func(step, seen string) {
			assert.Equal(t, expected[step], seen, "%s, gzip: %t", step, gzip)
		})
	}
}

func TestNarrowWindowCutsOneProxiedMessageAtATime(t *testing.T) {
	t.Parallel()
	frames.NarrowWindow(t, before(t, Start(t, Etched)).Address)
}
