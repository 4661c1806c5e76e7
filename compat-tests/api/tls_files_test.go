package api

import (
	"crypto"
	"crypto/elliptic"
	"crypto/tls"
	"crypto/x509"
	"encoding/asn1"
	"encoding/pem"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	. "etched.local/compat-tests/support/harness"
	"etched.local/compat-tests/support/process"
)

const (
	certFlag = "cert-file"
	keyFlag  = "key-file"
	caFlag   = "trusted-ca-file"
	crlFlag  = "client-crl-file"
)

// tlsFiles maps flags to the contents of their files.
type tlsFiles map[string]string

// filePKI has a server behind an intermediate CA, and the clients whose admission is compared.
type filePKI struct {
	ca, secondCA, foreignCA, intermediate, server *made
	clients                                       map[string]*made
}

func newFilePKI() *filePKI {
	p := &filePKI{ca: root("ca", p256()), secondCA: root("second ca", p256()), foreignCA: root("foreign ca", p256())}
	p.intermediate = p.ca.sign("intermediate", p256(), authority)
	p.server = p.intermediate.sign("server", p256())
	p.clients = map[string]*made{
		"valid": p.ca.sign("valid", p256()), "revoked": p.ca.sign("revoked", p256()),
		"second": p.secondCA.sign("second", p256()), "foreign": p.foreignCA.sign("foreign", p256()),
	}
	return p
}

func keyText(m *made) string { return pemText("PRIVATE KEY", need(x509.MarshalPKCS8PrivateKey(m.key))) }

func (p *filePKI) plain() tlsFiles {
	return tlsFiles{
		certFlag: string(p.server.pem()) + string(p.intermediate.pem()), keyFlag: keyText(p.server),
		caFlag: string(p.ca.pem()), crlFlag: string(p.ca.revoke(p.clients["revoked"])),
	}
}

// generate returns the files that replace the plain ones, by the name of the case.
func (p *filePKI) generate(random *rand.Rand) map[string]tlsFiles {
	crl := p.ca.revoke(p.clients["revoked"])
	// Each file has the object that matters most, and a second one.
	objects := map[string][2]string{
		certFlag: {string(p.server.pem()), string(p.intermediate.pem())},
		keyFlag:  {keyText(p.server), keyText(p.ca)},
		caFlag:   {string(p.ca.pem()), string(p.secondCA.pem())},
		crlFlag:  {pemText("X509 CRL", crl), pemText("X509 CRL", p.secondCA.revoke())},
	}
	others := map[string]string{
		"a key": keyText(p.server), "a certificate": string(p.server.pem()), "a CRL": pemText("X509 CRL", crl),
		"EC parameters": pemText("EC PARAMETERS", fromHex("06082a8648ce3d030107")),
	}
	spellings := pemSpellings()
	names := slices.Sorted(maps.Keys(spellings))
	cases := map[string]tlsFiles{"3000 copies of a CA": {caFlag: strings.Repeat(objects[caFlag][0], 3000)}}
	for _, flag := range slices.Sorted(maps.Keys(objects)) {
		first := objects[flag][0]
		second := objects[flag][1]
		add := func(name, text string) { cases[flag+": "+name] = tlsFiles{flag: text} }
		add("reversed", second+first)
		for name, other := range others {
			add("after "+name, other+first+second)
			add("around "+name, first+other+second)
		}
		for name, spell := range spellings {
			add("all blocks: "+name, spell(first)+spell(second))
			if flag == caFlag {
				add("second block: "+name, first+spell(second))
			}
		}
		for range 25 {
			order := random.Perm(len(names))
			spell := func(n int, block string) string { return spellings[names[order[n]]](block) }
			add(fmt.Sprintf("%s, %s; then %s", names[order[0]], names[order[1]], names[order[2]]), spell(1, spell(0, first))+spell(2, second))
		}
	}
	for name, der := range crlEncodings(crl, p.ca.revoke(p.clients["valid"])) {
		cases["DER list: "+name] = tlsFiles{crlFlag: string(der)}
	}
	for kind, key := range map[string]crypto.Signer{
		"RSA": rsaKey(2048), "P-256": keyWithLeadingZero(elliptic.P256()), "P-521": keyWithLeadingZero(elliptic.P521()), "Ed25519": edKey(),
	} {
		for name, der := range keyEncodings(key) {
			for _, label := range []string{"PRIVATE KEY", "EC PRIVATE KEY"} {
				cases[fmt.Sprintf("%s in %s as %s", kind, name, label)] = tlsFiles{certFlag: string(p.ca.sign("server", key).pem()), keyFlag: pemText(label, der)}
			}
		}
	}
	return cases
}

// publish replaces each file atomically, and returns the flags.
func (f folder) publish(files tlsFiles) (flags []string) {
	for flag, text := range files {
		path := filepath.Join(f.path, flag)
		require.NoError(f, os.Rename(f.write("new", []byte(text)), path))
		flags = append(flags, "--"+flag+"="+path)
	}
	return flags
}

// startOrExit returns when the server serves, or has refused its files.
func startOrExit(t *testing.T, kind Kind, flags []string) *Server {
	cluster := PrepareCluster(t, []Kind{kind}, append(flags, bothOnOne, "--client-cert-auth", "--heartbeat-interval=5", "--election-timeout=25")...)
	s := cluster.Members[0]
	s.Launch(t, "--initial-cluster="+cluster.Initial())
	Eventually(t, "the server serves or exits", func() bool { return !s.Alive() || strings.Contains(s.Log(), process.ReadyLine) })
	return s
}

func (p *filePKI) admitted(t *testing.T, s *Server) (names []string) {
	for _, name := range slices.Sorted(maps.Keys(p.clients)) {
		if s.Alive() && verdict(&Case{T: t, Server: s}, p.ca, p.clients[name], tls.VersionTLS13) == "accepted" {
			names = append(names, name)
		}
	}
	return names
}

// hasMalformedBlock is whether Go skips a block. On reload, etched may take such a file for a half-written one.
func hasMalformedBlock(text string) bool {
	count := 0
	for block, rest := pem.Decode([]byte(text)); block != nil; block, rest = pem.Decode(rest) {
		count++
	}
	return count < strings.Count(text, "-----BEGIN")-strings.Count(text, " -----BEGIN")
}

// makesEtcdExit is whether the key pair is unusable, or the CA file has a block that is not a certificate.
func makesEtcdExit(files tlsFiles) bool {
	for block, rest := pem.Decode([]byte(files[caFlag])); block != nil; block, rest = pem.Decode(rest) {
		if _, err := x509.ParseCertificate(block.Bytes); err != nil {
			return true
		}
	}
	_, err := tls.X509KeyPair([]byte(files[certFlag]), []byte(files[keyFlag]))
	return err != nil
}

func (p *filePKI) compare(t *testing.T, generated tlsFiles) {
	files := p.plain()
	maps.Copy(files, generated)
	directory := newFolder(t)
	flags := directory.publish(files)
	etcd := startOrExit(t, Etcd, flags)
	byEtcd := p.admitted(t, etcd)
	etcd.Kill()
	s := startOrExit(t, Etched, flags)
	got := p.admitted(t, s)
	t.Logf("etcd admits %v, etched %v", byEtcd, got)
	require.NotContains(t, got, "foreign")
	require.NotContains(t, got, "revoked")
	if list, isGenerated := generated[crlFlag]; isGenerated {
		// etcd reads no PEM, and ignores everything after the first list in DER.
		if !slices.Contains(byEtcd, "valid") {
			return
		}
		var first asn1.RawValue
		if rest, _ := asn1.Unmarshal([]byte(list), &first); len(rest) > len(" text\n") {
			require.Subset(t, byEtcd, got)
			return
		}
	}
	if makesEtcdExit(files) {
		// etched skips other objects in a CA file, and looks further for the right key.
		return
	}
	require.Equal(t, byEtcd, got, "at the start")
	if len(got) == 0 {
		return
	}

	directory.publish(newFilePKI().plain())
	// The previous files stay in use while a reload takes long.
	Eventually(t, "unrelated files admit nobody", func() bool { return len(p.admitted(t, s)) == 0 })
	directory.publish(files)
	mayBeRefused := hasMalformedBlock(files[caFlag]) || hasMalformedBlock(files[certFlag])
	Eventually(t, "the reload has the same result", func() bool {
		if mayBeRefused && strings.Contains(s.Log(), "the file has an incomplete or malformed PEM block") {
			t.Log("the reload is refused")
			return true
		}
		return slices.Equal(byEtcd, p.admitted(t, s))
	})
}

func TestGeneratedTLSFilesAdmitTheSameClientsAsInEtcd(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	p := newFilePKI()
	random := rand.New(rand.NewPCG(Seed(t), 0))
	cases := p.generate(random)
	names := slices.Sorted(maps.Keys(cases))
	for _, n := range random.Perm(len(names))[:GateOrAll(60, len(names))] {
		t.Run(names[n], func(t *testing.T) { p.compare(t, cases[names[n]]) })
	}
}

func TestSkippedPartsOfPEMFilesAreLoggedOnceWithTheirLine(t *testing.T) {
	NeedsEtched(t)
	t.Parallel()
	p := newFilePKI()
	files := p.plain()
	files[crlFlag] = pemText("X509 CRL", p.ca.revoke(p.clients["revoked"]))
	second := string(p.secondCA.pem())
	skipped := map[string]string{
		caFlag: strings.TrimSpace(second) + " # old\n", certFlag: pemText("X509 CERTIFICATE", p.ca.cert.Raw),
		keyFlag: " " + keyText(p.ca), crlFlag: second,
	}
	directory := newFolder(t)
	var want []string
	for flag, text := range skipped {
		files[flag] += "a comment\n"
		want = append(want, fmt.Sprint(filepath.Join(directory.path, flag), ":", strings.Count(files[flag], "\n")+1))
		files[flag] += text
	}
	s := startOrExit(t, Etched, directory.publish(files))
	logged := func() (places []string) {
		for _, line := range s.Lines("ignoring a part of a PEM file") {
			places = append(places, fmt.Sprint(line["path"], ":", line["line"]))
		}
		return places
	}
	require.Equal(t, []string{"valid"}, p.admitted(t, s))
	assert.ElementsMatch(t, want, logged())

	directory.publish(tlsFiles{caFlag: " " + second + string(p.ca.pem())})
	Eventually(t, "the reload is logged", func() bool { return len(logged()) > len(want) })
	require.Equal(t, []string{"valid"}, p.admitted(t, s))
	caFile := filepath.Join(directory.path, caFlag)
	assert.ElementsMatch(t, append(want, caFile+":1"), logged())

	output, _ := exec.Command(Binary("etchedutl"), "status", "--endpoints=http://"+s.Client, "--cacert="+caFile).CombinedOutput()
	assert.Contains(t, string(output), caFile+": line 1: the BEGIN marker is not at the start of its line")
}

func TestKeyExchangeMatchesEtcd(t *testing.T) {
	ca := root("ca", p256())
	OnBoth(t, func(c *Case) {
		groups := []tls.CurveID{tls.X25519MLKEM768, tls.X25519, tls.CurveP256, tls.CurveP384}
		for _, version := range []uint16{tls.VersionTLS12, tls.VersionTLS13} {
			for first := range groups {
				config := trusting(ca, nil, version)
				config.CurvePreferences = groups[first:]
				connection, err := tls.Dial("tcp", c.Server.Client, config)
				require.NoError(c, err)
				state := connection.ConnectionState()
				c.Notef(fmt.Sprint(version, groups[first:]), "%v, retry: %v", state.CurveID, state.HelloRetryRequest)
				connection.Close()
			}
		}
	}, append(newFolder(t).serverPair(ca.sign("server", rsaKey(2048))), bothOnOne)...)
}
