package api

import (
	"crypto/tls"
	"crypto/x509"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	. "etched.local/compat-tests/support/harness"
)

// Each script writes server.pem, and clients named *-client.pem, with keys in NAME-key.pem. The server's certificate is
// signed by ca.pem. Each trust-*.pem is tried as the CA file.
const opensslScript = `
printf 'basicConstraints=critical,CA:TRUE\nkeyUsage=keyCertSign\n' >ca.ext
echo subjectAltName=IP:127.0.0.1 >server.ext
ec='ec -pkeyopt ec_paramgen_curve:P-256'
sign() { openssl x509 -req -in $1.csr -CA $2.pem -CAkey $2-key.pem -CAcreateserial $3; }
request() { openssl req -newkey $2 -nodes -subj /CN=$1 -keyout $1-key.pem -out $1.csr; }
issue() { request $1 "$2"; sign $1 $3 "$4" >$1.pem; }
bundle() { out=$1; cp $2-key.pem $out-client-key.pem; shift; for part; do cat $part.pem; done >$out-client.pem; }

openssl req -x509 -nodes -subj /CN=ca -keyout ca-key.pem -out ca.pem
issue server "$ec" ca '-extfile server.ext'
issue default-client rsa ca
issue ed25519-client ed25519 ca
issue sha1-client "$ec" ca -sha1
issue pss-client "$ec" ca '-sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest'
openssl req -x509 -newkey $ec -nodes -subj /CN=req -CA ca.pem -CAkey ca-key.pem -keyout req-client-key.pem -out req-client.pem
issue middle "$ec" ca '-extfile ca.ext'
sign middle ca '-extfile ca.ext -days 60' >renewed-middle.pem
issue leaf "$ec" middle
bundle alone leaf
bundle chain leaf middle
bundle unordered leaf ca middle
bundle renewed leaf middle renewed-middle

for name in next ca; do
  request $name-2 "$ec"
  openssl req -new -key $name-2-key.pem -subj /CN=$name -out $name-2.csr
  openssl req -x509 -key $name-2-key.pem -subj /CN=$name -out $name-2.pem
  sign $name-2 ca '-extfile ca.ext' >cross.pem
  openssl req -new -key ca-key.pem -subj /CN=ca -out ca.csr
  sign ca $name-2 '-extfile ca.ext' >back.pem
  issue $name-client "$ec" $name-2
  bundle $name-cross $name-client cross
  bundle $name-back default-client back
  bundle $name-both $name-client back cross
  cp $name-2.pem trust-new-$name.pem
  cat ca.pem $name-2.pem >trust-both-$name.pem
done
openssl x509 -in ca.pem -trustout -text >trust-ca.pem
openssl req -x509 -key ca-key.pem -subj /CN=ca -days 90 -out trust-renewed.pem
openssl x509 -req -in ca.csr -signkey ca-key.pem -out trust-without-extensions.pem
cp middle.pem trust-middle.pem
`

const cfsslScript = `
echo '{"signing": {"default": {"expiry": "24h"}, "profiles": {
  "server": {"expiry": "24h", "usages": ["signing", "key encipherment", "server auth"]},
  "client": {"expiry": "24h", "usages": ["signing", "key encipherment", "client auth"]},
  "peer": {"expiry": "24h", "usages": ["signing", "key encipherment", "server auth", "client auth"]},
  "ca": {"expiry": "24h", "usages": ["cert sign"], "is_ca": true, "ca_constraint": {"is_ca": true}}}}}' >config.json
request() { printf '{"CN": "%s", "hosts": ["%s"], "key": {"algo": "%s", "size": %s}}' "$@"; }
issue() { cfssl gencert -ca $2.pem -ca-key $2-key.pem -config config.json -profile $3 - | cfssljson -bare $1; }

request ca '' rsa 2048 | cfssl gencert -initca - | cfssljson -bare ca
request server 127.0.0.1 ecdsa 256 | issue server ca peer
request rsa '' rsa 2048 | issue rsa-client ca client
request peer '*.etcd.test' ecdsa 521 | issue peer-client ca peer
request server localhost ecdsa 256 | issue server-client ca server
request middle '' ecdsa 384 | issue middle ca ca
request leaf '' ecdsa 256 | issue chain-client middle client
cat middle.pem >>chain-client.pem
cp ca.pem trust-ca.pem
cfssl gencert -renewca -ca ca.pem -ca-key ca-key.pem | cfssljson -bare trust-renewed
`

// kubeadm's certificates are tested in kube/kubeadm_life_test.go.
func TestOpenSSLAndCFSSLChainsAreVerifiedLikeEtcd(t *testing.T) {
	t.Parallel()
	for tool, script := range map[string]string{"openssl": opensslScript, "cfssl": cfsslScript} {
		t.Run(tool, func(t *testing.T) {
			Needs(t, tool)
			command := exec.Command("sh", "-ec", script)
			command.Dir = t.TempDir()
			output, err := command.CombinedOutput()
			require.NoError(t, err, "%s", output)
			for _, trusted := range need(filepath.Glob(command.Dir + "/trust-*.pem")) {
				byEtcd := admittedFiles(t, Etcd, trusted)
				t.Logf("%s: %v", filepath.Base(trusted), byEtcd)
				require.NotEmpty(t, byEtcd, trusted)
				require.Equal(t, byEtcd, admittedFiles(t, Etched, trusted), trusted)
			}
		})
	}
}

// admittedFiles returns the clients beside the CA file that a server admits.
func admittedFiles(t *testing.T, kind Kind, trusted string) (names []string) {
	directory := filepath.Dir(trusted)
	s := startOrExit(t, kind, []string{"--cert-file=" + directory + "/server.pem", "--key-file=" + directory + "/server-key.pem", "--trusted-ca-file=" + trusted})
	defer s.Kill()
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(need(os.ReadFile(directory + "/ca.pem")))
	for _, file := range need(filepath.Glob(directory + "/*-client.pem")) {
		pair := need(tls.LoadX509KeyPair(file, strings.TrimSuffix(file, ".pem")+"-key.pem"))
		config := &tls.Config{RootCAs: roots, GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &pair, nil }}
		if _, err := getTLS(&Case{T: t}, "https://"+s.Client+"/version", config, false); err == nil {
			names = append(names, filepath.Base(file))
		}
	}
	return names
}
