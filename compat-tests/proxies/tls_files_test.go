package proxies

import (
	"encoding/pem"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	. "etched.local/compat-tests/support/harness"
)

// relabelled copies a PEM file, and gives its block this label and a header.
func relabelled(t *testing.T, path, label string) string {
	text, err := os.ReadFile(path)
	require.NoError(t, err)
	block, _ := pem.Decode(text)
	block.Type = label
	block.Headers = map[string]string{"Comment": "renewed"}
	copied := filepath.Join(t.TempDir(), "file.pem")
	require.NoError(t, os.WriteFile(copied, pem.EncodeToMemory(block), 0o600))
	return copied
}

func TestProxyAndEtchedutlAcceptUnusualPEMLabelsAndHeaders(t *testing.T) {
	EachAlone(t, func(t *testing.T, kind Kind) string {
		ca := NewAuthority(t)
		flags := func(pair Pair, certFlag, keyFlag, caFlag string) []string {
			return []string{
				certFlag, relabelled(t, pair.CertFile, "CERTIFICATE"), keyFlag, relabelled(t, pair.KeyFile, "ECDSA PRIVATE KEY"),
				caFlag, relabelled(t, ca.File, "TRUSTED CERTIFICATE"),
			}
		}
		pair := ca.Sign(t, "")
		serverFlags := flags(pair, "--cert-file", "--key-file", "--trusted-ca-file")
		s := Start(t, kind, append(serverFlags, "--listen-client-urls=https://<client>", "--advertise-client-urls=https://<client>")...)
		clientFlags := func(pair Pair) []string {
			return append(flags(pair, "--cert", "--key", "--cacert"), "--endpoints=https://"+s.Client)
		}
		proxy := StartProxy(t, kind, "grpc-proxy", append(clientFlags(pair), serverFlags...)...)
		entry := Server{Client: proxy.Address, Secured: &ClientTLS{Authority: ca, Own: pair}}
		_, err := pb.NewKVClient(entry.Dial(t)).Put(t.Context(), &pb.PutRequest{Key: []byte("key")})
		require.NoError(t, err)

		named := Refused(t, kind, nil, append([]string{"grpc-proxy", "start", "--listen-addr=<client>", "--advertise-client-url=<client>"}, clientFlags(ca.Sign(t, "root"))...)...)
		require.Contains(t, named.Output, "cert has non empty Common Name")
		if !s.Real() {
			// The exit code reports that these certificates expire soon.
			output, _ := exec.Command(Binary("etchedutl"), append([]string{"status"}, clientFlags(pair)...)...).CombinedOutput()
			require.Regexp(t, `default .*leader`, string(output))
		}
		return ""
	})
}
