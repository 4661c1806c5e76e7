package api

import (
	"context"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	. "etched.local/compat-tests/support/harness"
)

// The charts of APISIX, Milvus and others set these variables for Bitnami's image of etcd. Some are only for its scripts.
var chartVariables = []string{
	"ALLOW_NONE_AUTHENTICATION=yes", "ETCD_ON_K8S=yes", "ETCD_START_FROM_SNAPSHOT=no", "ETCD_DISASTER_RECOVERY=no",
	"ETCD_CLUSTER_DOMAIN=store-headless.default.svc.cluster.local", "ETCD_INITIAL_CLUSTER_TOKEN=etcd-cluster-k8s",
	"ETCD_INITIAL_CLUSTER_STATE=new", "ETCD_AUTH_TOKEN=simple", "ETCD_LOG_LEVEL=info", "ETCD_ENABLE_V2=true",
	"ETCD_AUTO_COMPACTION_MODE=revision", "ETCD_AUTO_COMPACTION_RETENTION=1000", "ETCD_QUOTA_BACKEND_BYTES=4294967296",
	"ETCD_SNAPSHOT_COUNT=50000", "ETCD_HEARTBEAT_INTERVAL=500", "ETCD_ELECTION_TIMEOUT=2500",
}

func TestAServerStartsWithTheVariablesOfChartsForBitnamisImage(t *testing.T) {
	t.Parallel()
	for _, kind := range []Kind{Etcd, Etched} {
		require.NoError(t, putAs(t, StartIn(t, kind, chartVariables), "", ""), kind)
	}
}

// Etcd ignores the password: there, Bitnami's scripts create the user.
func TestAPasswordOfRootInTheEnvironmentEnablesAuthentication(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	file := filepath.Join(t.TempDir(), "password")
	require.NoError(t, os.WriteFile(file, []byte("first\n"), 0o600))
	server := StartIn(t, Etched, []string{"ETCD_ROOT_PASSWORD_FILE=" + file})
	require.ErrorContains(t, putAs(t, server, "", ""), "user name is empty")
	require.NoError(t, putAs(t, server, "root", "first"))
	server.Stop(t)

	// Now only a client can change the password.
	again := StartIn(t, Etched, []string{"ETCD_ROOT_PASSWORD=second"}, "--data-dir="+server.DataDir)
	require.ErrorContains(t, putAs(t, again, "root", "second"), "authentication failed")
	require.NoError(t, putAs(t, again, "root", "first"))
}

func TestAPasswordOfRootLocksNobodyOutOfAStoreWithData(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	server := StartIn(t, Etched, nil)
	require.NoError(t, putAs(t, server, "", ""))
	server.Stop(t)

	for _, variable := range []string{"ETCD_ROOT_PASSWORD=late", "ETCD_ROOT_PASSWORD_FILE=no/such/file"} {
		again := StartIn(t, Etched, []string{variable}, "--data-dir="+server.DataDir)
		require.NoError(t, putAs(t, again, "", ""))
		require.Contains(t, again.Log(), "authentication stays disabled")
		again.Stop(t)
	}
}

// putAs writes a key as this user. Without a name it does not log in.
func putAs(t *testing.T, server *Server, user, password string) error {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), Deadline)
	defer cancel()
	client, err := clientv3.New(clientv3.Config{
		Endpoints: []string{server.Client}, Username: user, Password: password, Logger: zap.NewNop(), Context: ctx,
	})
	if err != nil {
		return err
	}
	defer client.Close()
	_, err = client.Put(ctx, "a", "b")
	return err
}
