package clusters

// The rules of the nonroot image. Servers that listen on all addresses run in a network of the test.

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	. "etched.local/compat-tests/support/harness"
)

const (
	clientsAnywhere = "--listen-client-urls=http://<client>,http://0.0.0.0:0"
	imageOptOut     = "ALLOW_NONE_AUTHENTICATION=yes"
	imageRefusal    = "would have full access"
	imagePassword   = "ETCD_ROOT_PASSWORD=secret"
)

func TestNonrootImageServesOtherHostsOnlyWithProtectionOrOptOut(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	WithNames(t, func(*Names) {
		s := StartIn(t, Etched, NonrootVariables(t))
		put(t, client(t, s), "key", "on loopback")
		s.Stop(t)
		authority := NewAuthority(t)
		pair := authority.Sign(t, "server")
		secure := []string{"--listen-client-urls=https://0.0.0.0:0", "--cert-file=" + pair.CertFile, "--key-file=" + pair.KeyFile}
		certified := append([]string{"--client-cert-auth", "--trusted-ca-file=" + authority.File}, secure...)
		for _, flags := range [][]string{
			{clientsAnywhere}, secure, append([]string{"--listen-peer-urls=http://0.0.0.0:0"}, certified...),
		} {
			require.Contains(t, s.Refused(t, flags...), imageRefusal, flags)
		}
		s.RestartWith(t, append(certified, "--listen-metrics-urls=http://0.0.0.0:0")...)
		s.Stop(t)
		s.SetEnv("ALLOW_NONE_AUTHENTICATION=")
		require.Contains(t, s.Refused(t, clientsAnywhere), imageRefusal)

		s.SetEnv(imageOptOut)
		s.RestartWith(t, clientsAnywhere)
		get(t, client(t, s), "key", "on loopback")
		enableAuthWithRoot(t, s)
		s.Stop(t)

		s.SetEnv("ALLOW_NONE_AUTHENTICATION=no")
		s.RestartWith(t, clientsAnywhere)
		root := rootClient(t, s.Client)
		_, err := root.AuthDisable(soon(t))
		require.ErrorContains(t, err, imageOptOut)
		get(t, root, "key", "on loopback")

		// Without the image's variables, nothing is required.
		StartIn(t, Etched, []string{"ALLOW_NONE_AUTHENTICATION=no"}, clientsAnywhere)
	})
}

func TestNonrootImageAcceptsARootPasswordAfterARefusedFirstStart(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	WithNames(t, func(*Names) {
		cluster := PrepareCluster(t, []Kind{Etched}, clientsAnywhere)
		s := cluster.Members[0]
		s.SetEnv(NonrootVariables(t)...)
		require.Contains(t, s.Refused(t, "--initial-cluster="+cluster.Initial()), imageRefusal)
		require.Equal(t, 1, s.Ended(t))
		s.SetEnv(imagePassword)
		cluster.Begin(t)
		put(t, rootClient(t, s.Client), "key", "of root")
	})
}

func TestNonrootImageJoinsAClusterWithUsersAndExitsIfTheyAreDisabled(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	WithNames(t, func(*Names) {
		cluster := PrepareCluster(t, []Kind{Etched}, clientsAnywhere, StableLeader)
		first, second := cluster.Members[0], cluster.Prepare(t, Etched)
		first.SetEnv(imagePassword)
		cluster.Begin(t)
		root := rootClient(t, first.Client)
		put(t, root, "key", "of root")
		_, err := root.MemberAddAsLearner(soon(t), []string{second.PeerURL()})
		require.NoError(t, err)
		second.SetEnv(NonrootVariables(t)...)
		cluster.Join(t, second)

		_, err = root.AuthDisable(soon(t))
		require.NoError(t, err)
		require.Equal(t, 1, second.Ended(t))
		require.Contains(t, second.Log(), imageRefusal)

		// Its data is out of date now, so it must wait for a leader before it decides.
		_, err = client(t, first).AuthEnable(soon(t))
		require.NoError(t, err)
		second.Restart(t)
	})
}

func TestNonrootImageCreatesNoStoreInPlaceOfThatOfEtcdsImage(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	volume := t.TempDir()
	variables := append(NonrootVariables(t), "ETCHED_DEFAULT_DATA_DIR="+volume)
	s := StartIn(t, Etched, variables)
	put(t, client(t, s), "key", "old")
	s.Stop(t)
	require.Contains(t, s.Refused(t, "--data-dir=data.etcd"), "etcd's image would use "+filepath.Join(volume, "data.etcd"))
	require.NoDirExists(t, "data.etcd")

	// The server may be unable to look inside.
	ofEtcd := filepath.Join(volume, "default.etcd")
	require.NoError(t, os.Mkdir(ofEtcd, 0))
	require.Contains(t, s.Refused(t, "--data-dir="+volume), "Set ETCD_DATA_DIR="+ofEtcd)
	require.NoError(t, os.Remove(ofEtcd))
	s.RestartWith(t, "--data-dir="+volume)
	s.Stop(t)

	here, err := os.Getwd()
	require.NoError(t, err)
	relative, err := filepath.Rel(here, s.DataDir)
	require.NoError(t, err)
	s.RestartWith(t, "--data-dir="+relative)
	get(t, client(t, s), "key", "old")
}
