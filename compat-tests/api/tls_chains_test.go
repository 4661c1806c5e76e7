package api

import (
	"bytes"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"encoding/hex"
	"errors"
	"fmt"
	seeded "math/rand/v2"
	"net/url"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"

	. "etched.local/compat-tests/support/harness"
)

// rawExtension adds the extension 2.5.29.id with this value in hexadecimal digits.
func rawExtension(id int, critical bool, value string) change {
	return extensionWithOID(asn1.ObjectIdentifier{2, 5, 29, id}, critical, value)
}

func extensionWithOID(id asn1.ObjectIdentifier, critical bool, value string) change {
	return func(c *x509.Certificate) {
		c.ExtraExtensions = append(c.ExtraExtensions, pkix.Extension{Id: id, Critical: critical, Value: need(hex.DecodeString(value))})
	}
}

// reissued is m with changes that Go may refuse to parse.
func reissued(m, issuer *made, apply change) *made {
	changed := *m.cert
	apply(&changed)
	changed.Raw = need(x509.CreateCertificate(rand.Reader, &changed, issuer.cert, m.key.Public(), issuer.key))
	return &made{cert: &changed, key: m.key}
}

// hasIrregularName is whether Go refuses a string in a name of this chain. etched is more lenient there, as
// TestPreviouslyAcceptedCertificatesKeepWorking shows.
func hasIrregularName(client *made) bool {
	return slices.ContainsFunc(append([]*made{client}, client.rest...), func(m *made) bool {
		_, err := x509.ParseCertificate(m.cert.Raw)
		return err != nil && strings.Contains(err.Error(), "invalid attribute value")
	})
}

// hasTextCommonNames is whether each common name in a chain is a string. Go 1.27 ignores any other value. etched refuses
// it, as do etcd's releases, which are built with Go 1.26.
func hasTextCommonNames(chain []*x509.Certificate) bool {
	for _, cert := range chain {
		for _, attribute := range slices.Concat(cert.Subject.Names, cert.Issuer.Names) {
			if _, isText := attribute.Value.(string); !isText && attribute.Type.Equal(asn1.ObjectIdentifier{2, 5, 4, 3}) {
				return false
			}
		}
	}
	return true
}

// requireSameVerdictsAsGo checks that a server accepts exactly the clients that Go's library does. etcd cannot be
// asked, because one malformed CA makes it refuse its whole file.
func requireSameVerdictsAsGo(t *testing.T, trusted []*made, clients map[string]*made) {
	NeedsEtched(t)
	files, serverCA := newFolder(t), root("server ca", p256())
	server := Start(t, Etched, append(files.serverPair(serverCA.sign("server", p256())), bothOnOne, "--client-cert-auth",
		"--trusted-ca-file="+files.authorities(trusted...))...)
	pool := func(certs []*made) *x509.CertPool {
		pool := x509.NewCertPool()
		for _, m := range certs {
			pool.AppendCertsFromPEM(m.pem())
		}
		return pool
	}
	roots, accepted := pool(trusted), 0
	for name, client := range clients {
		leaf, err := x509.ParseCertificate(client.cert.Raw)
		if err == nil {
			var chains [][]*x509.Certificate
			chains, err = leaf.Verify(x509.VerifyOptions{
				Roots: roots, Intermediates: pool(client.rest), KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
			})
			if err == nil && !slices.ContainsFunc(chains, hasTextCommonNames) {
				err = errors.New("a common name is not a string")
			}
		}
		if err != nil && hasIrregularName(client) {
			continue
		}
		want := "refused"
		if err == nil {
			want = "accepted"
			accepted++
		}
		if got := verdict(&Case{T: t, Server: server}, serverCA, client, tls.VersionTLS13); got != want {
			t.Errorf("%s: %s, but Go's error is %v", name, got, err)
		}
	}
	assert.InDelta(t, 0.5, float64(accepted)/float64(len(clients)), 0.4, "the share of accepted clients")
}

func TestExtensionsAtEachChainPositionAreVerifiedLikeGo(t *testing.T) {
	t.Parallel()
	ca := root("ca", p256())
	trusted, clients := []*made{ca}, map[string]*made{}
	for _, critical := range []bool{false, true} {
		with := func(id int, value string) change { return rawExtension(id, critical, value) }
		for name, apply := range map[string]change{
			"unknown":                     extensionWithOID(asn1.ObjectIdentifier{1, 2, 3, 4}, critical, "0500"),
			"Netscape's type":             extensionWithOID(asn1.ObjectIdentifier{2, 16, 840, 1, 113730, 1, 1}, critical, "03020204"),
			"issuer's URLs":               extensionWithOID(asn1.ObjectIdentifier{1, 3, 6, 1, 5, 5, 7, 1, 1}, critical, "3000"),
			"timestamps":                  extensionWithOID(asn1.ObjectIdentifier{1, 3, 6, 1, 4, 1, 11129, 2, 4, 2}, critical, "04020000"),
			"twice":                       func(c *x509.Certificate) { with(54, "020101")(c); with(54, "020101")(c) },
			"key id":                      with(14, "040101"),
			"malformed key id":            with(14, "0500"),
			"issuer's key id":             with(35, "3003800101"),
			"issuer's name":               with(18, "3003820161"),
			"host name":                   with(17, "3003820161"),
			"only a registered id":        with(17, "300388012a"),
			"short address":               with(17, "3003870101"),
			"CRL":                         with(31, "30093007a005a003860161"),
			"policy":                      with(32, "3005300306012a"),
			"repeated policy":             with(32, "300a300306012a300306012a"),
			"malformed policies":          with(32, "0500"),
			"required policy":             with(36, "3003800100"),
			"malformed policy constraint": with(36, "0500"),
			"mapping":                     with(33, "3008300606012a06012b"),
			"no anyPolicy":                with(54, "020100"),
			"permitted host":              with(30, "3007a0053003820161"),
			"excluded host":               with(30, "3007a1053003820161"),
			"excluded registered id":      with(30, "3007a105300388012a"),
			"no name constraint":          with(30, "3000"),
			"malformed mail constraint":   with(30, "3007a1053003810140"),
			"malformed mask":              with(30, "300ea10c300a87080a000000ff00ff00"),
			"only for servers":            with(37, "300a06082b06010505070301"),
		} {
			name = fmt.Sprint(name, ", critical: ", critical)
			rootCA, intermediate := root(fmt.Sprint(len(trusted)), p256()), ca.sign("middle", p256(), authority)
			selfSigned := root(fmt.Sprint(len(trusted)+1), p256())
			selfSigned = reissued(selfSigned, selfSigned, apply)
			trusted = append(trusted, reissued(rootCA, rootCA, apply), selfSigned)
			clients["root: "+name] = rootCA.sign("a", p256())
			clients["intermediate: "+name] = intermediate.sign("a", p256()).with(reissued(intermediate, ca, apply))
			clients["leaf: "+name] = reissued(ca.sign("a", p256()), ca, apply)
			clients["trusted leaf: "+name] = selfSigned
		}
	}
	constrained := root("constrained", p256(), func(c *x509.Certificate) { c.ExcludedDNSDomains = []string{"a.b.example"} })
	for issuer, ca := range map[string]*made{"free ": ca, "constrained ": constrained} {
		for _, uri := range []string{"spiffe://user@a:1/b", "urn:a", "https://192.0.2.1", "https://[::1]:1"} {
			clients[issuer+uri] = ca.sign("a", p256(), func(c *x509.Certificate) { c.URIs = []*url.URL{need(url.Parse(uri))} })
		}
		for _, address := range []string{"a@example", "nobody"} {
			clients[issuer+address] = ca.sign("a", p256(), func(c *x509.Certificate) { c.EmailAddresses = []string{address} })
		}
		for _, host := range []string{"*.b.example", "A.B.example", "c.b.example", "a.b.example."} {
			clients[issuer+host] = ca.sign("a", p256(), func(c *x509.Certificate) { c.DNSNames = []string{host} })
		}
	}
	requireSameVerdictsAsGo(t, append(trusted, constrained), clients)
}

func TestURIAndEmailConstraintsAreVerifiedLikeGo(t *testing.T) {
	t.Parallel()
	ca := root("ca", p256())
	trusted, clients, names, constraints := []*made{ca}, map[string]*made{}, map[string]change{}, map[string]change{}
	for _, host := range []string{"b.example", "A.B.example", "ab.example", "b.example.org"} {
		uri := &url.URL{Scheme: "spiffe", User: url.User("b.example"), Host: host + ":1", Path: "/b.example"}
		names[uri.String()] = func(c *x509.Certificate) { c.URIs = []*url.URL{uri} }
		names["u@"+host] = func(c *x509.Certificate) { c.EmailAddresses = []string{"u@" + host} }
	}
	for _, base := range []string{"b.example", ".b.example"} {
		constraints["permitted URI "+base] = func(c *x509.Certificate) { c.PermittedURIDomains = []string{"other", base} }
		constraints["excluded URI "+base] = func(c *x509.Certificate) { c.ExcludedURIDomains = []string{"other", base} }
	}
	for _, base := range []string{"b.example", ".b.example", "u@b.example", "U@b.example"} {
		constraints["permitted mail "+base] = func(c *x509.Certificate) { c.PermittedEmailAddresses = []string{base} }
		constraints["excluded mail "+base] = func(c *x509.Certificate) { c.ExcludedEmailAddresses = []string{base} }
	}
	for constraint, constrain := range constraints {
		rootCA, intermediate := root(fmt.Sprint(len(trusted)), p256(), constrain), ca.sign("middle", p256(), authority, constrain)
		trusted = append(trusted, rootCA)
		for name, withName := range names {
			clients["root with "+constraint+", leaf "+name] = rootCA.sign("a", p256(), withName)
			clients["root with "+constraint+", intermediate "+name] = rootCA.sign("m", p256(), authority, withName).sign("a", p256())
			clients["intermediate with "+constraint+", leaf "+name] = intermediate.sign("a", p256(), withName)
		}
	}
	// The client gives its forbidden URI another type, and also sends the certificate that has the signature.
	rootCA := root("top", p256(), constraints["permitted URI b.example"])
	signed := rootCA.sign("a", p256(), func(c *x509.Certificate) { c.URIs = []*url.URL{{Scheme: "spiffe", Host: "c"}} })
	changed := *signed.cert
	changed.Raw = bytes.Replace(changed.Raw, []byte("\x86\x0aspiffe"), []byte("\xa4\x0aspiffe"), 1)
	assert.NotEqual(t, signed.cert.Raw, changed.Raw)
	clients["hidden URI"] = (&made{cert: &changed, key: signed.key}).with(signed)
	for _, uri := range []string{"urn:x//b.example", "x:/p//b.example"} {
		clients[uri] = rootCA.sign("a", p256(), func(c *x509.Certificate) { c.URIs = []*url.URL{need(url.Parse(uri))} })
	}
	for name, encoded := range map[string]string{
		"excluded after an empty list":         "3009a000a1053003860163",
		"another excluded after an empty list": "3009a000a1053003860164",
		"a host excluded after an empty list":  "3009a000a1053003820163",
		"an excluded EDI party":                "300ba1093007a505a1030c0163",
	} {
		clients[name] = ca.sign("m", p256(), authority, rawExtension(30, false, encoded)).
			sign("a", p256(), func(c *x509.Certificate) { c.URIs = signed.cert.URIs })
	}
	requireSameVerdictsAsGo(t, append(trusted, rootCA), clients)
}

func TestChainPoliciesAreVerifiedLikeGo(t *testing.T) {
	t.Parallel()
	rng, ca, clients := seeded.New(seeded.NewPCG(1, 1)), root("ca", p256()), map[string]*made{}
	sequence := func(content string) string { return fmt.Sprintf("30%02x%s", len(content)/2, content) }
	const first, second, anyPolicy = "06012a", "06012b", "0604551d2000"
	for range 600 {
		var chain []*made
		name, issuer := "", ca
		for remaining := rng.IntN(3) + 1; remaining >= 0; remaining-- {
			var changes []change
			oneOf := func(id int, values ...string) {
				if value := values[rng.IntN(len(values))]; value != "" {
					if id != 54 {
						value = sequence(value)
					}
					changes, name = append(changes, rawExtension(id, rng.IntN(2) == 0, value)), fmt.Sprint(name, " ", id, "=", value)
				}
			}
			oneOf(32, "", sequence(first), sequence(second), sequence(first)+sequence(second), sequence(anyPolicy), sequence(anyPolicy))
			oneOf(33, "", "", "", "", sequence(first+second), sequence(first+second), sequence(second+first), sequence(first+anyPolicy))
			oneOf(36, "", "", "800100", "800101", "800102", "800100810100", "810101")
			oneOf(54, "", "", "", "020100", "020101")
			if remaining > 0 {
				changes = append(changes, authority)
			}
			// With its issuer's name, a certificate is self-issued.
			subject := fmt.Sprint(rng.IntN(3))
			issuer, name = issuer.sign(subject, p256(), changes...), name+" for "+subject+";"
			chain = append(chain, issuer)
		}
		clients[name] = issuer.with(chain[:len(chain)-1]...)
	}
	requireSameVerdictsAsGo(t, []*made{ca}, clients)
}
