package clusters

import (
	"net/http"
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	. "etched.local/compat-tests/support/harness"
)

// startedAlone starts a member whose peers are down, and waits until it has passed the checks of its start.
func startedAlone(t *testing.T, s *Server) {
	t.Helper()
	s.Begin(t)
	Within(t, 30*time.Second, "the start of a member without its peers", func() bool {
		response, err := (&http.Client{Timeout: time.Second}).Get(s.PeerURL() + "/members")
		if err != nil {
			return false
		}
		defer response.Body.Close()
		return response.StatusCode == http.StatusOK
	})
}

func TestWipedMemberThatStartsFirstDoesNotElectALaggingPeer(t *testing.T) {
	t.Parallel()
	for _, peers := range []Kind{Etched, Etcd} {
		t.Run(string(peers), func(t *testing.T) {
			t.Parallel()
			cluster := StartCluster(t, []Kind{peers, peers, Etched})
			current, lagging, wiped := cluster.Members[0], cluster.Members[1], cluster.Members[2]
			sameMembers(t, cluster.Members)
			lagging.Stop(t)
			put(t, client(t, current), "precious", "acknowledged")
			current.Kill()
			wiped.Kill()
			require.NoError(t, os.RemoveAll(wiped.DataDir))

			// The second start finds the files of the first.
			startedAlone(t, wiped)
			wiped.Kill()
			startedAlone(t, wiped)
			laggingServes := lagging.Begin(t)
			require.Equal(t, 1, wiped.Ended(t))
			require.Contains(t, wiped.Log(), "has already been bootstrapped")
			require.Contains(t, wiped.Log(), "member remove")

			current.Restart(t)
			laggingServes()
			get(t, client(t, lagging), "precious", "acknowledged")
		})
	}
}

// The leader is elected after the wiped member's start, so it does not know what that member had acknowledged.
func TestWipedMemberDoesNotFollowANewLeader(t *testing.T) {
	t.Parallel()
	cluster := StartCluster(t, []Kind{Etcd, Etcd, Etched})
	wiped := cluster.Members[2]
	sameMembers(t, cluster.Members)
	for _, s := range cluster.Members {
		s.Stop(t)
	}
	require.NoError(t, os.RemoveAll(wiped.DataDir))
	startedAlone(t, wiped)
	wiped.Kill()
	serves := cluster.Members[0].Begin(t)
	cluster.Members[1].Restart(t)
	serves()
	require.Contains(t, wiped.Refused(t), "has already been bootstrapped")
}

func TestMemberThatHasNeverRunElectsAPeerThatHasEntries(t *testing.T) {
	t.Parallel()
	for _, peers := range []Kind{Etched, Etcd} {
		t.Run(string(peers), func(t *testing.T) {
			t.Parallel()
			cluster := PrepareCluster(t, []Kind{peers, peers, Etched})
			survivor, late := cluster.Members[1], cluster.Members[2]
			cluster.RelayWithRoundTrip(t, 150*time.Millisecond)
			cluster.BeginWithout(t, late)
			put(t, client(t, survivor), "early", "v")
			cluster.Members[0].Kill()
			late.Launch(t, "--initial-cluster", cluster.Initial())
			Within(t, 30*time.Second, "a write with the late member's vote", func() bool {
				_, err := client(t, survivor).Put(soon(t), "late", "v")
				return err == nil
			})
			get(t, client(t, late), "early", "v")
		})
	}
}
