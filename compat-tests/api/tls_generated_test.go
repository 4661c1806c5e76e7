package api

// Generated chains with unusual encodings, dates, names and constraints, compared with Go's verifier.

import (
	"bytes"
	"crypto"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/asn1"
	"encoding/hex"
	"fmt"
	seeded "math/rand/v2"
	"net"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	. "etched.local/compat-tests/support/harness"
)

const (
	tagSequence, tagSet               = 0x30, 0x31
	tagEmail, tagHost, tagURI, tagIP  = 0x81, 0x82, 0x86, 0x87
	tagPermitted, tagExcluded         = 0xa0, 0xa1
	idAlternativeNames, idConstraints = 17, 30
)

// The positions of the signed fields in a certificate of version 3.
const (
	fieldVersion, fieldAlgorithm, fieldValidity, fieldSubject, fieldExtensions = 0, 2, 4, 5, 7
)

// element encodes one DER element.
func element[T string | []byte](tag byte, parts ...T) []byte {
	var content []byte
	for _, part := range parts {
		content = append(content, part...)
	}
	encoded := need(asn1.Marshal(content))
	encoded[0] = tag
	return encoded
}

func fromHex(digits string) []byte { return need(hex.DecodeString(digits)) }

// children splits the content of an element.
func children(encoded []byte) (elements [][]byte) {
	var outer asn1.RawValue
	need(asn1.Unmarshal(encoded, &outer))
	for rest := outer.Bytes; len(rest) > 0; {
		var child asn1.RawValue
		rest = need(asn1.Unmarshal(rest, &child))
		elements = append(elements, child.FullBytes)
	}
	return elements
}

// variant is a deviation of one certificate, by its template or by its encoded fields. Go need not parse the result.
type variant struct {
	template change
	fields   func(fields [][]byte) [][]byte
}

func withField(position int, encoded []byte) variant {
	return variant{fields: func(fields [][]byte) [][]byte { fields[position] = encoded; return fields }}
}

func withExtension(id int, encoded []byte) variant {
	return variant{template: rawExtension(id, false, hex.EncodeToString(encoded))}
}

// forge is like sign, but does not parse the result. Without an issuer, the certificate signs itself.
func forge(issuer *made, name string, isCA bool, v variant) *made {
	forged := &made{cert: ordinary(name), key: p256()}
	if isCA {
		authority(forged.cert)
	}
	if v.template != nil {
		v.template(forged.cert)
	}
	if issuer == nil {
		issuer = forged
	} else {
		forged.rest = append([]*made{issuer}, issuer.rest...)
	}
	forged.cert.Raw = need(x509.CreateCertificate(rand.Reader, forged.cert, issuer.cert, forged.key.Public(), issuer.key))
	if v.fields != nil {
		fields := v.fields(children(children(forged.cert.Raw)[0]))
		forged.cert.Raw = signFields(fields, issuer.key, crypto.SHA256)
	}
	return forged
}

func signFields(fields [][]byte, key crypto.Signer, options crypto.SignerOpts) []byte {
	signed := element(tagSequence, fields...)
	digest := sha256.Sum256(signed)
	signature := element(asn1.TagBitString, []byte{0}, need(key.Sign(rand.Reader, digest[:], options)))
	return element(tagSequence, signed, fields[fieldAlgorithm], signature)
}

// compareAtEachChainPosition compares the verdicts on each variant as a root, an intermediate, a leaf and a trusted
// leaf.
func compareAtEachChainPosition(t *testing.T, variants map[string]variant) {
	ca := root("ca", p256())
	trusted := []*made{ca}
	clients := map[string]*made{}
	for name, v := range variants {
		rootCA := forge(nil, fmt.Sprint("root ", len(trusted)), true, v)
		selfSigned := forge(nil, fmt.Sprint("leaf ", len(trusted)), false, v)
		// A malformed certificate in the CA file would stop the server.
		if _, err := x509.ParseCertificate(rootCA.cert.Raw); err == nil {
			trusted = append(trusted, rootCA)
			clients["root: "+name] = forge(rootCA, "a", false, variant{}).alone()
		}
		if _, err := x509.ParseCertificate(selfSigned.cert.Raw); err == nil {
			trusted = append(trusted, selfSigned)
			clients["trusted leaf: "+name] = selfSigned
		}
		clients["intermediate: "+name] = forge(forge(ca, "middle", true, v), "a", false, variant{})
		clients["leaf: "+name] = forge(ca, "a", false, v)
	}
	requireSameVerdictsAsGo(t, trusted, clients)
}

// commonName is a subject with one attribute.
func commonName(tag byte, value string) change {
	pair := element(tagSequence, fromHex("0603550403"), element(tag, value))
	return func(c *x509.Certificate) { c.RawSubject = element(tagSequence, element(tagSet, pair)) }
}

func TestNameStringTypesAreVerifiedLikeGo(t *testing.T) {
	t.Parallel()
	variants := map[string]variant{}
	// UTF8, Numeric, Printable, T61, IA5, Visible, Universal and BMP.
	for _, tag := range []byte{12, 18, 19, 20, 22, 26, 28, 30} {
		for _, value := range []string{"", "1 2", "a*&b", "a_b@", "\u00e9", "\x00\xe9", "\xd8\x3d\xde\x00", "\xff\xfe"} {
			variants[fmt.Sprintf("type %d, %q", tag, value)] = variant{template: commonName(tag, value)}
		}
	}
	compareAtEachChainPosition(t, variants)
}

// Release 0.1.2 accepted these, so an upgrade must not lock their holders out. The refused ones limit that leniency.
func TestPreviouslyAcceptedCertificatesKeepWorking(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	ca := root("ca", p256())
	selfSigned := root("self", p256())
	files := newFolder(t)
	server := Start(t, Etched, append(files.serverPair(ca.sign("server", p256())), bothOnOne, "--client-cert-auth",
		"--trusted-ca-file="+files.authorities(ca, selfSigned))...)
	leaf := func(apply change) *made { return forge(ca, "a", false, variant{template: apply}) }
	visibleOrganization := func(c *x509.Certificate) {
		pair := element(tagSequence, fromHex("060355040a"), element(26, "a"))
		c.RawSubject = element(tagSequence, element(tagSet, pair))
	}
	huge := asn1.ObjectIdentifier{2, 25, 1 << 31}
	const hugeDER = "0606698880808000"
	const clientAuthDER = "06082b06010505070302"
	malformed := forge(ca, "unused", true, withExtension(14, fromHex("0500")))
	for want, clients := range map[string]map[string]*made{
		"accepted": {
			"a PrintableString with _ and @":   leaf(commonName(asn1.TagPrintableString, "a_b@c")),
			"a huge extension identifier":      leaf(extensionWithOID(huge, false, "0500")),
			"a huge usage beside clientAuth":   forge(ca, "a", false, withExtension(37, fromHex("3012"+hugeDER+clientAuthDER))),
			"a VisibleString":                  leaf(visibleOrganization),
			"a renewed self-signed one":        root("self", selfSigned.key),
			"a malformed one that is not used": ca.sign("a", p256()).with(malformed),
		},
		"refused": {
			"a common name that is not UTF-8":  leaf(commonName(asn1.TagUTF8String, "\xff")),
			"a common name that is not ASCII":  leaf(commonName(asn1.TagPrintableString, "\u00e9")),
			"half a character of a BMPString":  leaf(commonName(asn1.TagBMPString, "\xd8\x3d")),
			"a huge critical extension":        leaf(extensionWithOID(huge, true, "0500")),
			"a huge usage alone":               forge(ca, "a", false, withExtension(37, fromHex("3008"+hugeDER))),
			"a self-signed one with a new key": root("self", p256()),
			"a malformed one that is needed":   forge(malformed, "a", false, variant{}),
		},
	} {
		for name, client := range clients {
			if got := verdict(&Case{T: t, Server: server}, ca, client, tls.VersionTLS13); got != want {
				t.Errorf("%s: %s", name, got)
			}
		}
	}
}

func TestCertDatesVerifyLikeGo(t *testing.T) {
	t.Parallel()
	date := func(text string) []byte {
		if digits, isLong := strings.CutPrefix(text, "long "); isLong {
			return element(asn1.TagGeneralizedTime, digits)
		}
		return element(asn1.TagUTCTime, text)
	}
	inZone := func(offset time.Duration, hours int) string {
		return time.Now().Add(offset).In(time.FixedZone("", hours*3600)).Format("060102150405-0700")
	}
	variants := map[string]variant{}
	for _, text := range []string{
		"500101000000Z", "691231235959Z", "491231235959Z", "2001010000Z", "4901010000Z", "20010100Z", "200101000000",
		"200101000000+0000", "200101000000+2400", "200101000000+2500", "490101000000-0130", "200101000000+01",
		"200229000000Z", "210229000000Z", "201231235960Z", "200101240000Z",
		"long 00000101000000Z", "long 00010101000000Z", "long 19600101000000Z", "long 99991231235959Z",
		"long 20200101000000+0100", "long 202001010000Z", "long 20200101000000.5Z",
		inZone(time.Hour, -5), inZone(-time.Hour, 5),
	} {
		variants["from "+text] = withField(fieldValidity, element(tagSequence, date(text), date("long 90000101000000Z")))
		variants["until "+text] = withField(fieldValidity, element(tagSequence, date("100101000000Z"), date(text)))
	}
	compareAtEachChainPosition(t, variants)
}

func TestUnusualCertFieldsVerifyLikeGo(t *testing.T) {
	t.Parallel()
	inserted := func(position int, digits string) variant {
		return variant{fields: func(fields [][]byte) [][]byte { return slices.Insert(fields, position, fromHex(digits)) }}
	}
	variants := map[string]variant{
		"unique identifiers":    inserted(fieldExtensions, "8102000182020002"),
		"a further field":       inserted(fieldExtensions+1, "0500"),
		"no extensions":         withField(fieldExtensions, nil),
		"empty extensions":      withField(fieldExtensions, fromHex("a3023000")),
		"ECDSA with parameters": withField(fieldAlgorithm, fromHex("300c06082a8648ce3d0403020500")),
		"another hash function": withField(fieldAlgorithm, fromHex("300a06082a8648ce3d040303")),
		"odd timestamps":        {template: extensionWithOID(asn1.ObjectIdentifier{1, 3, 6, 1, 4, 1, 11129, 2, 4, 2}, false, "0500")},
	}
	for version := range byte(4) {
		variants[fmt.Sprint("version ", version+1)] = withField(fieldVersion, []byte{0xa0, 3, 2, 1, version})
	}
	for id, values := range map[int][]string{
		15: {"030100", "03020204", "03020205", "03020780", "0303070080", "030400000001", "0500"},
		17: {"3000", "30028200", "3003820180", "3005a003060155", "3003a20161", "30038201610500"},
		19: {
			"3000", "3003010100", "3003010101", "3003020100", "30060101ff020100", "30070101ff02020100", "30060101ff0201ff",
			"300a0101ff02050100000000", "30070101ff02020001", "30050101ff0500",
		},
		31: {"3000", "30023000", "30063004a002a100"},
		36: {"3000", "30038001ff"},
		37: {"3000", "300306012a", "30060604551d2500", "30020500"},
		54: {"0201ff", "02050100000000"},
	} {
		for _, value := range values {
			variants[fmt.Sprint("extension ", id, " ", value)] = withExtension(id, fromHex(value))
		}
	}
	compareAtEachChainPosition(t, variants)
}

func TestRSASignatureParametersAreVerifiedLikeGo(t *testing.T) {
	t.Parallel()
	ca := root("ca", rsaKey(2048))
	clients := map[string]*made{}
	add := func(algorithm []byte, options crypto.SignerOpts) {
		leaf := ca.sign("a", p256())
		fields := withField(fieldAlgorithm, algorithm).fields(children(leaf.cert.RawTBSCertificate))
		leaf.cert.Raw = signFields(fields, ca.key, options)
		clients[hex.EncodeToString(algorithm)] = leaf
	}
	const pkcs1 = "06092a864886f70d0101"
	for _, parameters := range []string{"", "0500", "3000"} {
		add(element(tagSequence, fromHex(pkcs1+"0b"+parameters)), crypto.SHA256)
		hash := element(tagSequence, fromHex("0609608648016503040201"+parameters))
		mask := element(tagSequence, fromHex(pkcs1+"08"), hash)
		for _, salt := range []byte{20, 32} {
			for _, trailer := range []string{"", "a303020101", "a303020102"} {
				pss := element(tagSequence, element(0xa0, hash), element(0xa1, mask), []byte{0xa2, 3, 2, 1, salt}, fromHex(trailer))
				add(element(tagSequence, fromHex(pkcs1+"0a"), pss), &rsa.PSSOptions{Hash: crypto.SHA256, SaltLength: int(salt)})
			}
		}
	}
	requireSameVerdictsAsGo(t, []*made{ca}, clients)
}

func TestUnusualNamesUnderConstraintsVerifyLikeGo(t *testing.T) {
	t.Parallel()
	ca := root("ca", p256())
	clients := map[string]*made{}
	compare := func(tag byte, bases, names []string) {
		issuers := map[string]*made{"no constraint": ca}
		for _, base := range bases {
			for _, list := range []byte{tagPermitted, tagExcluded} {
				subtree := element(tagSequence, element(tag, base))
				constraint := withExtension(idConstraints, element(tagSequence, element(list, subtree)))
				issuers[fmt.Sprintf("list %x with %q", list, base)] = forge(ca, "middle", true, constraint)
			}
		}
		for constraint, issuer := range issuers {
			for _, name := range names {
				altNames := withExtension(idAlternativeNames, element(tagSequence, element(tag, name)))
				clients[fmt.Sprintf("type %x, %s, name %q", tag, constraint, name)] = forge(issuer, "a", false, altNames)
			}
		}
	}
	compare(tagHost, []string{"", "etcd", ".etcd", "A.etcd", "*.etcd", "1", "etcd."}, []string{
		"", "etcd", "*.etcd", "*a.etcd", "*", "a.ETCD", "b.*.etcd", "-a_.etcd", "a:1.etcd", "xetcd", "etcd.1", "a.etcd.",
		"a..etcd", "a b.etcd", strings.Repeat("long", 70) + ".etcd",
	})
	compare(tagURI, []string{"b.test", "a.b.test"}, []string{
		"s://*.b.test", "s://a%25.b.test", "s://%61.b.test", "s://u@v@b.test:", "s://u v@b.test", "//b.test?%", "s://b.test/%",
		"s://b.test#%zz", "s://b.test:x", "s://b.test:1:2", "http://b.test:1:2", "s://b.test.", "s://a b.test", "s://:1",
		"s://[::1%25e]", "s://[b.test]", "s://a].b.test", ":a", "1s://b.test", "s:%", "a/b:c", "s://b.test/\x7f",
	})
	compare(tagEmail, []string{"b.test", "u@b.test", `"u"@B.test`, "u v@b.test"}, []string{
		"u@B.test", `"u"@b.test`, `\u@b.test`, `"u v"@b.test`, "u v@b.test", "u..v@b.test", "u%!@b.test", "u@*.test",
		"u@v@b.test", "u@", `""@b.test`,
	})
	decodeAll := func(values ...string) []string {
		for i, digits := range values {
			values[i] = string(fromHex(digits))
		}
		return values
	}
	zeros := strings.Repeat("00", 15)
	compare(tagIP, decodeAll("0a000000ff000000", "0a000001fffffffe", "0000000000000000", "fd"+zeros+"fe"+zeros),
		decodeAll("0a000000", "0a000002", "0b000000", "fc"+zeros, zeros+"01"))
	// Go ignores constraints on directory names and on registered identifiers, unless they are critical.
	for _, subtree := range []string{"3004a4023000", "300388012a"} {
		constraint := withExtension(idConstraints, element(tagSequence, element(tagPermitted, fromHex(subtree))))
		clients["constraint "+subtree] = forge(forge(ca, "middle", true, constraint), "a", false, variant{})
	}
	requireSameVerdictsAsGo(t, []*made{ca}, clients)
}

// The CAs have few names and keys, and sign each other at random. So there are loops, namesakes and several paths.
func TestCrossSignedCAPathsAreVerifiedLikeGo(t *testing.T) {
	t.Parallel()
	rng := seeded.New(seeded.NewPCG(Seed(t), 2))
	limits := []change{
		func(*x509.Certificate) {},
		func(c *x509.Certificate) { c.MaxPathLen = 1 + rng.IntN(3) },
		func(c *x509.Certificate) { c.MaxPathLenZero = true },
		func(c *x509.Certificate) { c.NotAfter = time.Now().Add(-time.Minute) },
		func(c *x509.Certificate) { c.ExcludedDNSDomains = []string{"ca.test"} },
		func(c *x509.Certificate) { c.DNSNames = []string{"ca.test"} },
		func(c *x509.Certificate) { c.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth} },
	}
	var holders []*made
	for number := range 5 {
		holders = append(holders, root(fmt.Sprint(number%4), p256(), func(c *x509.Certificate) { c.MaxPathLen = 3 }))
	}
	anyHolder := func() *made { return holders[rng.IntN(len(holders))] }
	clients := map[string]*made{}
	for number := range GateOrAll(150, 3000) {
		var sent []*made
		for range rng.IntN(10) {
			holder := anyHolder()
			sent = append(sent, anyHolder().sign(holder.cert.Subject.CommonName, holder.key, authority, limits[rng.IntN(len(limits))]))
		}
		clients[fmt.Sprint("chain ", number)] = anyHolder().sign("a", p256()).with(sent...)
	}
	deep := root("deep", p256())
	issuer := deep
	for depth := 1; depth <= 100; depth++ {
		issuer = issuer.sign(fmt.Sprint("level ", depth), p256(), authority)
		if slices.Contains([]int{7, 99, 100}, depth) {
			clients[fmt.Sprint("depth ", depth)] = issuer.sign("a", p256())
		}
	}
	requireSameVerdictsAsGo(t, []*made{holders[0], deep}, clients)
}

func TestMutatedCertificatesAreVerifiedLikeGo(t *testing.T) {
	t.Parallel()
	rng := seeded.New(seeded.NewPCG(Seed(t), 3))
	names := element(tagSequence, element(tagHost, "*.b.test"), element(tagURI, "s://u@a.b.test:1/p?q#f"),
		element(tagEmail, "u.v@b.test"), element(tagIP, "\x0a\x00\x00\x01"))
	withManyExtensions := func(c *x509.Certificate) {
		c.NotBefore = time.Date(2001, 2, 3, 4, 5, 6, 0, time.UTC)
		c.NotAfter = c.NotBefore.AddDate(200, 0, 0)
		c.SubjectKeyId = []byte{1}
		c.OCSPServer = []string{"s:a"}
		c.CRLDistributionPoints = []string{"s:b"}
		c.Policies = []x509.OID{need(x509.ParseOID("1.2.3"))}
		c.PermittedDNSDomains = []string{"b.test"}
		c.ExcludedDNSDomains = []string{"a.c.test"}
		c.PermittedURIDomains = []string{".b.test"}
		c.PermittedEmailAddresses = []string{"u.v@b.test"}
		c.PermittedIPRanges = []*net.IPNet{{IP: net.IP{10, 0, 0, 0}, Mask: net.CIDRMask(8, 32)}}
		withExtension(idAlternativeNames, names).template(c)
	}
	var edit string
	changed := variant{template: withManyExtensions, fields: func(fields [][]byte) [][]byte {
		position := []int{fieldValidity, fieldSubject, fieldExtensions, fieldExtensions, fieldExtensions}[rng.IntN(5)]
		field := bytes.Clone(fields[position])
		offset := rng.IntN(len(field))
		field[offset] = []byte{field[offset] + 1, field[offset] - 1, field[offset] ^ 0x20, byte(rng.IntN(256))}[rng.IntN(4)]
		edit = fmt.Sprintf("byte %d of %x", offset, field)
		fields[position] = field
		return fields
	}}
	ca := root("ca", p256())
	intermediate := forge(ca, "middle", true, variant{template: withManyExtensions})
	clients := map[string]*made{}
	for range GateOrAll(150, 5000) {
		leaf := forge(intermediate, "a", false, changed)
		clients["leaf: "+edit] = leaf
		leaf = forge(forge(ca, "middle", true, changed), "a", false, variant{template: withManyExtensions})
		clients["intermediate: "+edit] = leaf
	}
	requireSameVerdictsAsGo(t, []*made{ca}, clients)
}

func TestCommonNameOfAnyStringTypeIdentifiesUserAndPeer(t *testing.T) {
	const user = "my_\u00e4pp"
	const inBMP = "\x00m\x00y\x00_\x00\xe4\x00p\x00p"
	files := newFolder(t)
	ca := root("ca", p256())
	named := func(tag byte, value string) *made { return ca.sign("", p256(), commonName(tag, value)) }
	holders := map[string]*made{
		"UTF8": named(asn1.TagUTF8String, user), "T61": named(asn1.TagT61String, "my_\xe4pp"),
		"BMP": named(asn1.TagBMPString, inBMP), "terminated BMP": named(asn1.TagBMPString, inBMP+"\x00\x00"),
	}
	others := map[string]*made{
		"UTF-8 in T61": named(asn1.TagT61String, user), "two terminators": named(asn1.TagBMPString, inBMP+"\x00\x00\x00\x00"),
	}
	flags := append(files.serverPair(ca.sign("server", p256())), "--trusted-ca-file="+files.authorities(ca), "--client-cert-auth")
	for _, flag := range flags {
		flags = append(flags, "--peer-"+strings.TrimPrefix(flag, "--"))
	}
	flags = append(flags, bothOnOne, "--listen-peer-urls=https://<peer>", "--peer-cert-allowed-cn="+user)
	OnBoth(t, func(c *Case) {
		auth := pb.NewAuthClient(c.Conn)
		for _, name := range []string{"root", user} {
			Call(c, auth.UserAdd, &pb.AuthUserAddRequest{Name: name, Password: "secret"})
			Call(c, auth.UserGrantRole, &pb.AuthUserGrantRoleRequest{User: name, Role: "root"})
		}
		Call(c, auth.AuthEnable, &pb.AuthEnableRequest{})
		for isHolder, clients := range map[bool]map[string]*made{true: holders, false: others} {
			for name, client := range clients {
				config := trusting(ca, client, tls.VersionTLS13)
				_, peerErr := getTLS(c, "https://"+c.Server.Peer+"/version", config, false)
				conn := c.Server.Dial(c, grpc.WithTransportCredentials(credentials.NewTLS(config)))
				_, clientErr := pb.NewKVClient(conn).Put(c.Context(), &pb.PutRequest{Key: []byte("a")})
				c.NoteUnder(name, fmt.Sprint(clientErr))
				if (peerErr == nil) != isHolder || (clientErr == nil) != isHolder {
					c.Errorf("%s: as a member %v, as a user %v", name, peerErr, clientErr)
				}
			}
		}
	}, flags...)
}
