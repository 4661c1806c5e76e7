package ctl

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/assert"

	"etched.local/compat-tests/support/harness"
)

// One mock stands for all stores, and for all services that give out tokens or the identity of a machine.
func TestBackupDoesNotFallBackToInstanceCredentials(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	var wasCalled atomic.Bool
	mock := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		wasCalled.Store(true)
		w.WriteHeader(http.StatusForbidden)
	}))
	defer mock.Close()
	host := mock.Listener.Addr().String()
	env := []string{"HOME=" + t.TempDir(), "GCE_METADATA_HOST=" + host, "GCE_METADATA_IP=" + host}
	for _, name := range []string{"AWS_ENDPOINT_URL", "AWS_METADATA_ENDPOINT", "AZURE_STORAGE_ENDPOINT", "AZURE_AUTHORITY_HOST",
		"IDENTITY_ENDPOINT", "GOOGLE_BASE_URL"} {
		env = append(env, name+"="+mock.URL)
	}
	for _, tc := range []struct{ place, variables, refusal string }{
		{"az://c", "AZURE_CLIENT_ID=a AZURE_CLIENT_SECRET=b", "needs AZURE_CLIENT_ID and AZURE_TENANT_ID"},
		{"az://c", "AZURE_CLIENT_CERTIFICATE_PATH=a", "PATH is not supported"},
		{"gs://b", "CLOUDSDK_AUTH_ACCESS_TOKEN=a", "TOKEN is not supported"},
		{"s3://b", "AWS_SKIP_SIGNATURE=false AWS_EC2_METADATA_DISABLED=true", "DISABLED is set"},
		{"az://c", "AZURE_CLIENT_ID=a", ""},
		{"az://c", "AZURE_CLIENT_ID=a AZURE_CLIENT_SECRET=b AZURE_TENANT_ID=c", ""},
		{"az://c", "AZURE_CLIENT_CERTIFICATE_PATH=a AZURE_STORAGE_KEY=a2V5", ""},
		{"s3://b", "AWS_SKIP_SIGNATURE=true AWS_EC2_METADATA_DISABLED=true", ""},
	} {
		command := backups{}.command("list", "--from", tc.place)
		command.Env = append(strings.Fields(tc.variables), env...)
		output, err := command.CombinedOutput()
		assert.Error(t, err)
		assert.Contains(t, string(output), tc.refusal)
		assert.Equal(t, tc.refusal == "", wasCalled.Swap(false), "%s: %s", tc.variables, output)
	}
}
