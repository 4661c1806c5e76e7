package versions

import (
	"testing"

	. "etched.local/compat-tests/support/harness"
)

// files are those of a CA, and of one certificate for servers and clients with its key.
type files struct{ ca, certificate, key string }

func (f files) paths() []string { return []string{f.ca, f.certificate, f.key} }

// flags of a server that speaks TLS, and only with clients that have a certificate.
func (f files) flags() []string {
	return []string{
		"--listen-client-urls", "https://<client>", "--advertise-client-urls", "https://<client>",
		"--cert-file", f.certificate, "--key-file", f.key, "--client-cert-auth", "--trusted-ca-file", f.ca,
	}
}

func makeFiles(t *testing.T) files {
	authority := NewAuthority(t)
	user := authority.Sign(t, "user", "localhost")
	return files{authority.File, user.CertFile, user.KeyFile}
}
