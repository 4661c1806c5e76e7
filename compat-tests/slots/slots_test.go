package slots

import (
	"bufio"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func newScheduler(t *testing.T, limit int) *scheduler {
	return &scheduler{path: filepath.Join(t.TempDir(), "slots"), limit: limit, standstill: time.Hour}
}

func (s *scheduler) used() int {
	p := s.open()
	defer p.Release()
	return lastSlot - len(p.free())
}

func TestSeveralProgramsStayWithinOneLimit(t *testing.T) {
	first := newScheduler(t, 5)
	var running atomic.Int64
	var all sync.WaitGroup
	for number := range 24 {
		all.Go(func() {
			servers, s := 1+number%3, scheduler{path: first.path, limit: first.limit, standstill: time.Hour}
			defer s.acquire(servers).Release()
			assert.LessOrEqual(t, running.Add(int64(servers)), int64(s.limit))
			time.Sleep(pollInterval / 5) // This is the work of the test.
			running.Add(int64(-servers))
		})
	}
	all.Wait()
	require.Zero(t, first.used())
}

func TestHoldersGrowAboveTheLimitWithoutWaitingForEachOther(t *testing.T) {
	s := newScheduler(t, 2)
	one, two := s.acquire(1), s.acquire(1)
	defer two.Release()
	one.Grow(3)
	two.Grow(4)
	require.Equal(t, 7, s.used())
	one.Release()
	one.Grow(5)
	require.Equal(t, 4, s.used())
}

func TestATestThatIsLargerThanTheLimitStarts(t *testing.T) {
	s := newScheduler(t, 1)
	defer s.acquire(9).Release()
	require.Equal(t, 9, s.used())
}

func TestAHolderThatDependsOnAWaitingTestIsNoDeadlock(t *testing.T) {
	s := newScheduler(t, 1)
	s.standstill = 3 * pollInterval
	defer s.acquire(1).Release()
	began := time.Now()
	s.acquire(1).Release()
	require.Greater(t, time.Since(began), s.standstill)
}

func TestPythonSharesTheSlotsAndLosesThemWhenItIsKilled(t *testing.T) {
	s := newScheduler(t, 3)
	first := s.acquire(1)
	const script = "import slots, sys\nwith slots.acquire(2, sys.argv[1]): print(flush=True); input()"
	holder := exec.CommandContext(t.Context(), "python3", "-B", "-c", script, s.path)
	holder.Dir, holder.Stderr, holder.Env = "../python", os.Stderr, append(os.Environ(), "ETCHED_TEST_SERVERS=3")
	_, err := holder.StdinPipe()
	require.NoError(t, err)
	output, err := holder.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, holder.Start())
	_, err = bufio.NewReader(output).ReadString('\n')
	require.NoError(t, err)
	require.Equal(t, 3, s.used())
	first.Release()
	require.NoError(t, holder.Process.Kill())
	defer s.acquire(3).Release()
	require.Equal(t, 3, s.used())
	require.Error(t, holder.Wait())
}
