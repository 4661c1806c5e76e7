package api

import (
	"crypto"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/asn1"
	"fmt"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	. "etched.local/compat-tests/support/harness"
)

// version1 is the certificate as OpenSSL makes it of a request without extensions: of X.509 version 1.
func version1(of *made, issuer crypto.Signer) *made {
	var whole struct{ TBS, Algorithm, Signature asn1.RawValue }
	if _, err := asn1.Unmarshal(of.cert.Raw, &whole); err != nil {
		panic(err)
	}
	var fields []asn1.RawValue
	if _, err := asn1.Unmarshal(whole.TBS.FullBytes, &fields); err != nil {
		panic(err)
	}
	var kept []byte
	for _, field := range fields {
		if field.Class == asn1.ClassUniversal { // neither the version nor the extensions
			kept = append(kept, field.FullBytes...)
		}
	}
	tbs := need(asn1.Marshal(asn1.RawValue{Tag: asn1.TagSequence, IsCompound: true, Bytes: kept}))
	digest := sha256.Sum256(tbs)
	signature := need(issuer.Sign(rand.Reader, digest[:], crypto.SHA256))
	der := need(asn1.Marshal(struct {
		TBS, Algorithm asn1.RawValue
		Signature      asn1.BitString
	}{asn1.RawValue{FullBytes: tbs}, whole.Algorithm, asn1.BitString{Bytes: signature, BitLength: 8 * len(signature)}}))
	return &made{cert: need(x509.ParseCertificate(der)), key: of.key, rest: of.rest}
}

func TestCertificatesOfVersion1AreTaken(t *testing.T) {
	files, ca, rsaCA, other := newFolder(t), root("ca", p256()), root("rsa ca", rsaKey(2048)), root("other", p256())
	oldRoot := root("old ca", p256())
	oldRoot = version1(oldRoot, oldRoot.key)
	middle := ca.sign("middle", p256(), authority)
	expired := func(c *x509.Certificate) { c.NotAfter = time.Now().Add(-time.Minute) }
	oldMiddle := version1(middle, ca.key)
	clients := map[string]*made{
		"ordinary": ca.sign("a", p256()), "of a CA": version1(ca.sign("root", p256()), ca.key),
		"of a CA with RSA":                     version1(rsaCA.sign("a", rsaKey(2048)), rsaCA.key),
		"of a root of version 1":               version1(oldRoot.sign("a", p256()), oldRoot.key),
		"3 of a root of version 1":             oldRoot.sign("a", p256()),
		"below an intermediate":                version1(middle.sign("a", p256()), middle.key),
		"below an intermediate of version 1":   version1(middle.sign("a", p256()), middle.key).with(oldMiddle),
		"3 below an intermediate of version 1": middle.sign("a", p256()).with(oldMiddle),
		"of another CA":                        version1(other.sign("a", p256()), other.key),
		"signed by nobody":                     version1(ca.sign("a", p256()), other.key),
		"expired":                              version1(ca.sign("a", p256(), expired), ca.key),
		"revoked":                              version1(ca.sign("a", p256()), ca.key),
	}
	server := version1(ca.sign("server", p256()), ca.key)
	flags := append(files.serverPair(server), bothOnOne, "--client-cert-auth", "--listen-peer-urls=https://<peer>",
		"--trusted-ca-file="+files.authorities(ca, rsaCA, oldRoot), "--client-crl-file="+files.write("crl", ca.revoke(clients["revoked"])))
	for _, flag := range flags[:2] {
		flags = append(flags, "--peer-"+strings.TrimPrefix(flag, "--"))
	}
	flags = append(flags, "--peer-client-cert-auth", "--peer-trusted-ca-file="+files.authorities(ca, rsaCA, oldRoot))
	// Such a server has no names: its clients do not ask for any.
	anyServer := func(client *made, version uint16) *tls.Config {
		config := trusting(ca, client, version)
		config.InsecureSkipVerify = true
		return config
	}
	OnBoth(t, func(c *Case) {
		AwaitSettled(c)
		for name, client := range clients {
			for version, words := range map[uint16]string{tls.VersionTLS12: "TLS 1.2", tls.VersionTLS13: "TLS 1.3"} {
				for port, url := range map[string]string{"client": c.Server.Client + "/health", "peer": c.Server.Peer + "/version"} {
					answer, err := getTLS(c, "https://"+url, anyServer(client, version), false)
					c.NoteUnder(strings.Join([]string{port, words, name}, " "), fmt.Sprint(answer, err == nil))
				}
			}
		}
		// Its common name is the user's.
		auth := pb.NewAuthClient(c.Conn)
		Ask(c, "user", auth.UserAdd, &pb.AuthUserAddRequest{Name: "root", Password: "secret"})
		Ask(c, "role", auth.RoleAdd, &pb.AuthRoleAddRequest{Name: "root"})
		Ask(c, "grant", auth.UserGrantRole, &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"})
		Ask(c, "enable", auth.AuthEnable, &pb.AuthEnableRequest{})
		conn := c.Server.Dial(c, grpc.WithTransportCredentials(credentials.NewTLS(anyServer(clients["of a CA"], 0))))
		if _, err := pb.NewKVClient(conn).Put(c.Context(), &pb.PutRequest{Key: []byte("a")}); err != nil {
			c.Errorf("put as root: %v", err)
		}
	}, flags...)
}

func TestAClientMayCallTheServerWhatItLikes(t *testing.T) {
	files, ca := newFolder(t), root("ca", p256())
	flags := append(files.serverPair(ca.sign("server", p256())), bothOnOne, "--client-cert-auth", "--trusted-ca-file="+files.authorities(ca))
	client := ca.sign("a", p256())
	OnBoth(t, func(c *Case) {
		for _, name := range []string{
			"localhost", "etcd-", "-etcd", "host:2379", "a_b", "a..b", ".a", "[a.example]", "\u00e9", "a b", "*.a", "1", "127.0.0.1",
			strings.Repeat("long.", 100) + "example",
		} {
			for _, version := range []uint16{tls.VersionTLS12, tls.VersionTLS13} {
				for _, http2 := range []bool{false, true} {
					config := trusting(ca, client, version)
					config.ServerName, config.InsecureSkipVerify = name, true
					answer, err := getTLS(c, "https://"+c.Server.Client+"/health", config, http2)
					if err != nil {
						c.Errorf("%q: %v", name, err)
					}
					c.Note(fmt.Sprintf("%.20q %s %v", name, tls.VersionName(version), http2), answer)
				}
			}
		}
	}, flags...)
}
