package api

import (
	"context"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc/metadata"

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

func TestRootPasswordOnAStoreWithDataExitsOrFinishesEnabling(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	server := StartIn(t, Etched, nil, cheap...)
	require.NoError(t, putAs(t, server, "", ""))
	server.Stop(t)
	server.SetEnv("ETCD_ROOT_PASSWORD_FILE=no/such/file")
	require.Contains(t, server.Refused(t), "this cluster has data and no authentication")

	// This is what an interrupted enabling leaves.
	server.SetEnv("ETCD_ROOT_PASSWORD_FILE=")
	server.Restart(t)
	_, err := pb.NewAuthClient(server.Dial(t)).UserAdd(t.Context(), &pb.AuthUserAddRequest{Name: "root", Password: "first"})
	require.NoError(t, err)
	server.Stop(t)
	server.SetEnv("ETCD_ROOT_PASSWORD=first")
	server.Restart(t)
	require.ErrorContains(t, putAs(t, server, "", ""), "user name is empty")
	require.NoError(t, putAs(t, server, "root", "first"))
}

func TestRootPasswordRespectsDisabledAuthenticationWhileUsersExist(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	server := StartIn(t, Etched, []string{"ETCD_ROOT_PASSWORD=secret"}, cheap...)
	auth := pb.NewAuthClient(server.Dial(t))
	login, err := auth.Authenticate(t.Context(), &pb.AuthenticateRequest{Name: "root", Password: "secret"})
	require.NoError(t, err)
	_, err = auth.AuthDisable(metadata.AppendToOutgoingContext(t.Context(), "token", login.Token), &pb.AuthDisableRequest{})
	require.NoError(t, err)
	for range 2 {
		server.Stop(t)
		server.Restart(t)
		require.NoError(t, putAs(t, server, "", ""))
		require.Contains(t, server.Log(), "authentication stays disabled")
	}
	_, err = pb.NewAuthClient(server.Dial(t)).UserDelete(t.Context(), &pb.AuthUserDeleteRequest{Name: "root"})
	require.NoError(t, err)
	server.Stop(t)
	require.Contains(t, server.Refused(t), "a root password is set")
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
