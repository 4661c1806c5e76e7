package api

import (
	"crypto/tls"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	. "etched.local/compat-tests/support/harness"
)

func checkSettings(data, settings string) (string, error) {
	output, err := exec.Command(Binary("etchedutl"), "migrate", "--check", "--data-dir", data, "--settings", settings).CombinedOutput()
	return string(output), err
}

func TestStartAndMigrateCheckRefuseAMisplacedSecurityKey(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	const fix = "write client-cert-auth in the section client-transport-security"
	files := newFolder(t)
	addresses := strings.NewReplacer("<data>", filepath.Join(files.path, "data"), "<client>", FreePort(t), "<peer>", FreePort(t))
	misplaced := files.write("etcd.yaml", []byte(addresses.Replace(servedFile)+"client-cert-auth: true\n"))
	run := Refused(t, Etched, nil, "--config-file="+misplaced)
	require.Equal(t, 1, run.Code)
	require.Contains(t, run.Output, fix)
	require.NoDirExists(t, filepath.Join(files.path, "data"))

	data := stoppedMember(t)
	output, err := checkSettings(data, misplaced)
	require.Error(t, err)
	require.Contains(t, output, fix)

	damaged := files.write("crl", append(root("ca", p256()).revoke(), 0x30, 0x82, 1))
	pair := strings.Join(files.serverPair(root("server", p256())), " ")
	output, err = checkSettings(data, files.write("etcd.conf", []byte("[Security]\nETCD_CLIENT_CRL_FILE="+damaged+
		"\nETCD_OPTS='--listen-client-urls=https://127.0.0.1:0 --advertise-client-urls=https://127.0.0.1:0 "+pair+
		" --trusted-ca-file="+files.authorities(root("ca", p256()))+"'")))
	require.Error(t, err)
	require.Contains(t, output, "malformed crl")

	output, err = checkSettings(data, EtcdSource(t, "etcd.conf.yml.sample"))
	require.NoError(t, err, output)
}

// Both servers restrict the common names of clients. Only etched also reads the variable.
func TestClientNamesAndCRLVariableApplyWithAConfigFile(t *testing.T) {
	files, ca := newFolder(t), root("ca", p256())
	files.serverPair(ca.sign("server", p256()))
	revoked := ca.sign("web", p256())
	config := strings.Replace(servedFile, "http://<client>", "http://<client>,https://<client>", 1) +
		"client-transport-security:\n  cert-file: " + files.path + "/cert.pem\n  key-file: " + files.path + "/key.pem\n" +
		"  trusted-ca-file: " + files.authorities(ca) + "\n  allowed-cn: [web]\n"
	variable := "ETCD_CLIENT_CRL_FILE=" + files.write("crl", ca.revoke(revoked))
	way := Way{
		Config:  func(fill func(string) string) []byte { return []byte(fill(config)) },
		Through: func(program string) []string { return []string{"env", variable, program} },
	}
	byBoth(t, way, func(t *testing.T, s *Server) string {
		judge := func(client *made) string { return verdict(&Case{T: t, Server: s}, ca, client, tls.VersionTLS13) }
		require.Equal(t, "accepted", judge(ca.sign("web", p256())))
		require.Equal(t, s.Real(), judge(revoked) == "accepted")
		require.Equal(t, "refused", judge(ca.sign("other", p256())))
		return ""
	})
}
