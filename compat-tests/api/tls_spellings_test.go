package api

// Generates the ways in which tools and people write certificates, keys, CAs and revocation lists.

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rsa"
	"crypto/x509"
	"encoding/asn1"
	"encoding/base64"
	"encoding/pem"
	"fmt"
	"regexp"
	"slices"
	"strings"
)

// spelling changes the text of one PEM block.
type spelling func(block string) string

func pemText(label string, der []byte) string {
	return string(pem.EncodeToMemory(&pem.Block{Type: label, Bytes: der}))
}

func replacing(pattern, replacement string) spelling {
	compiled := regexp.MustCompile(pattern)
	return func(block string) string { return compiled.ReplaceAllString(block, replacement) }
}

func reencoding(encode func(label string, der []byte) string) spelling {
	return func(text string) string {
		if block, _ := pem.Decode([]byte(text)); block != nil {
			return encode(block.Type, block.Bytes)
		}
		return text
	}
}

func pemSpellings() map[string]spelling {
	spellings := map[string]spelling{
		"plain":             func(block string) string { return block },
		"twice":             func(block string) string { return block + block },
		"truncated":         func(block string) string { return block[:len(block)/2] + "\n" },
		"UTF-16":            func(block string) string { return "\xff\xfe" + replacing(`(?s).`, "$0\x00")(block) },
		"DER":               reencoding(func(_ string, der []byte) string { return string(der) }),
		"bytes after DER":   reencoding(func(label string, der []byte) string { return pemText(label, append(der, 0x30, 0)) }),
		"indented":          replacing(`(?m)^.`, "  $0"),
		"indented Base64":   replacing(`(?m)^[^-]`, "\t $0"),
		"commented out":     replacing(`(?m)^.`, "# $0"),
		"no padding":        replacing(`=`, ""),
		"another END label": replacing(`END .*-----`, "END OTHER-----"),
		"no END line":       replacing(`-----END .*\n`, ""),
		"no BEGIN line":     replacing(`-----BEGIN .*\n`, ""),
		"four dashes":       replacing(`-----`, "----"),
		"one Base64 line": reencoding(func(label string, der []byte) string {
			return fmt.Sprintf("-----BEGIN %s-----\n%s\n-----END %[1]s-----\n", label, base64.StdEncoding.EncodeToString(der))
		}),
	}
	for _, label := range []string{"TRUSTED $2", "X509 $2", "ECDSA $2", "Ed25519 $2", "RSA $2", "ENCRYPTED $2", "$2 ", "ca", ""} {
		spellings[fmt.Sprintf("label %q", label)] = replacing(`(BEGIN|END) (.*?)-----`, "$1 "+label+"-----")
	}
	for _, header := range []string{"Comment: a\n\n", "a:b\nc: \xe9\n", "\nComment: a\n", "Comment: a\n more!\n\n"} {
		spellings[fmt.Sprintf("header %q", header)] = replacing(`-----BEGIN .*\n`, "${0}"+header)
	}
	for _, end := range []string{"\r\n", "\r", "\r\r\n", " \n", "\t\r\n", "\n\n", " ", `\n`} {
		spellings[fmt.Sprintf("line end %q", end)] = replacing(`\n`, end)
	}
	for _, end := range []string{"", "\r", "\x00", " # a\n", "\n\x00\n", "\n\x1a", "\ntext\n"} {
		spellings[fmt.Sprintf("last line end %q", end)] = replacing(`\n$`, end)
	}
	for _, start := range []string{"\ufeff", "\ufeff\n", " ", "\n\n", "Bag Attributes\n    name: \xe9\n", "# -----BEGIN here\n", "-----BEGIN NOTE-----\n"} {
		spellings[fmt.Sprintf("after %q", start)] = func(block string) string { return start + block }
	}
	return spellings
}

// keyEncodings returns the DER structures in which a key can be written.
func keyEncodings(key any) map[string][]byte {
	pkcs8 := need(x509.MarshalPKCS8PrivateKey(key))
	// Windows adds this key usage attribute.
	attributes := fromHex("a00d300b0603551d0f310403020080")
	encodings := map[string][]byte{"PKCS8": pkcs8, "PKCS8 with attributes": element(tagSequence, append(children(pkcs8), attributes)...)}
	switch key := key.(type) {
	case *rsa.PrivateKey:
		encodings["PKCS1"] = x509.MarshalPKCS1PrivateKey(key)
	case *ecdsa.PrivateKey:
		encodings["SEC1"] = need(x509.MarshalECPrivateKey(key))
		fields := children(encodings["SEC1"])
		outer := children(pkcs8)
		wrap := func(inner []byte) []byte {
			return element(tagSequence, outer[0], outer[1], element(asn1.TagOctetString, inner))
		}
		withScalar := func(scalar ...[]byte) []byte {
			return element(tagSequence, fields[0], element(asn1.TagOctetString, scalar...), fields[2], fields[3])
		}
		encodings["SEC1 without public key"] = element(tagSequence, fields[:3]...)
		encodings["SEC1 with padded scalar"] = withScalar([]byte{0}, need(key.Bytes()))
		encodings["SEC1 with short scalar"] = withScalar(bytes.TrimLeft(need(key.Bytes()), "\x00"))
		encodings["PKCS8 without public key"] = wrap(element(tagSequence, fields[:2]...))
		encodings["PKCS8 with inner curve"] = wrap(encodings["SEC1"])
	}
	return encodings
}

func keyWithLeadingZero(c elliptic.Curve) *ecdsa.PrivateKey {
	for {
		if key := curve(c).(*ecdsa.PrivateKey); need(key.Bytes())[0] == 0 {
			return key
		}
	}
}

// crlEncodings returns variants of a DER list with one entry. Neither server checks the signature.
func crlEncodings(list, otherList []byte) map[string][]byte {
	const issuer, thisUpdate, nextUpdate, entries, extensions = 2, 3, 4, 5, 6
	outer := children(list)
	fields := children(outer[0])
	with := func(position int, field []byte) []byte {
		changed := slices.Clone(fields)
		changed[position] = field
		return element(tagSequence, element(tagSequence, changed...), outer[1], outer[2])
	}
	entry := children(children(fields[entries])[0])
	afterEntry := func(parts ...[]byte) []byte {
		return with(entries, element(tagSequence, element(tagSequence, parts...), element(tagSequence, entry...)))
	}
	serial := fromHex("020101")
	encodings := map[string][]byte{
		"two lists":              slices.Concat(list, otherList),
		"then PEM":               slices.Concat(list, []byte("\n"+pemText("X509 CRL", otherList))),
		"truncated":              list[:len(list)-1],
		"after a BOM":            slices.Concat([]byte("\ufeff"), list),
		"version 1":              with(0, nil),
		"empty issuer":           with(issuer, fromHex("3000")),
		"no next update":         with(nextUpdate, nil),
		"no extensions":          with(extensions, nil),
		"empty extensions":       with(extensions, fromHex("a0023000")),
		"unknown last field":     with(extensions, fromHex("0500")),
		"negative serial":        afterEntry(fromHex("0201ff"), entry[1]),
		"long serial":            afterEntry(element(asn1.TagInteger, strings.Repeat("a", 40)), entry[1]),
		"empty entry extensions": afterEntry(serial, entry[1], fromHex("3000")),
		"reason code":            afterEntry(serial, entry[1], fromHex("300c300a0603551d1504030a0101")),
		"odd invalidity date":    afterEntry(serial, entry[1], fromHex("300b30090603551d1804020500")),
	}
	for _, suffix := range []string{"", "\n", "\r\n", "\x00\x00", " text\n"} {
		encodings[fmt.Sprintf("followed by %q", suffix)] = slices.Concat(list, []byte(suffix))
	}
	for text, tag := range map[string]byte{
		"2601020304Z": asn1.TagUTCTime, "260102030405+0100": asn1.TagUTCTime,
		"00010101000000Z": asn1.TagGeneralizedTime, "99991231235959Z": asn1.TagGeneralizedTime,
		"20260102030405-0800": asn1.TagGeneralizedTime,
	} {
		encodings["issued at "+text] = with(thisUpdate, element(tag, text))
		encodings["revoked at "+text] = afterEntry(serial, element(tag, text))
	}
	return encodings
}
