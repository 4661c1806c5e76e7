package clusters

import (
	"context"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// runDocumentedGoClient checks that docs/CLIENTS.md shows the body of printedGoClient, and runs it with the files of a
// client. It changes the working directory, so the test needs a process of its own.
func runDocumentedGoClient(t *testing.T, folder string) {
	t.Helper()
	source, err := os.ReadFile("manual_client_test.go")
	require.NoError(t, err)
	_, body, _ := strings.Cut(strings.ReplaceAll(string(source), "\n\t", "\n"), "func printedGoClient() error {\n")
	require.Contains(t, manualPage(t, "CLIENTS"), "```go\n"+strings.TrimSuffix(body, "}\n")+"```")
	require.NoError(t, os.Chdir(folder))
	require.NoError(t, printedGoClient())
}

func printedGoClient() error {
	files := transport.TLSInfo{TrustedCAFile: "ca.crt", CertFile: "client.crt", KeyFile: "client.key"}
	secure, err := files.ClientConfig()
	if err != nil {
		return err
	}
	client, err := clientv3.New(clientv3.Config{
		Endpoints:            []string{"https://10.0.0.1:2379", "https://10.0.0.2:2379", "https://10.0.0.3:2379"},
		TLS:                  secure,
		DialKeepAliveTime:    10 * time.Second, // notices a machine that is gone
		DialKeepAliveTimeout: 5 * time.Second,
	})
	if err != nil {
		return err
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	_, err = client.Get(ctx, "/app/greeting")
	return err
}
