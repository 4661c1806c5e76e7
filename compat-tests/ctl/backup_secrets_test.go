package ctl

import (
	"encoding/base64"
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"etched.local/compat-tests/support/harness"
)

func TestBackupCommandsMaskKubernetesSecretsUnlessAsked(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	src, b := sourceOf(t, harness.Etched), inFolder(t)
	const secret = `{"apiVersion":"v1","kind":"Secret","metadata":{"name":"db"},"data":{"password":"%s"}}`
	// One Secret is recognised by its value, and one that cannot be decoded by its key.
	formats := map[string]string{"/by-value": secret, "/registry/secrets/shop/db": "damaged %s"}
	var hidden []string
	for _, password := range []string{"hidden1", "hidden2"} {
		for key, format := range formats {
			value := fmt.Sprintf(format, password)
			src.Put(key, value)
			hidden = append(hidden, password, base64.StdEncoding.EncodeToString([]byte(value)))
		}
		src.Put("/plain", "plain "+strings.TrimPrefix(password, "hidden"))
	}
	b.visit(t, src)
	isShown := func(output string) bool {
		for _, text := range hidden {
			if strings.Contains(output, text) {
				return true
			}
		}
		return false
	}
	for key := range formats {
		for _, args := range [][]string{
			{"history", key}, {"diff", "4", "--prefix", key}, {"restore", "--revision", "4", "--only-key", key, "--endpoints", src.Server.URL()},
		} {
			for format, note := range map[string]string{"simple": "--show-secrets", "json": `"isMasked":true`} {
				flags := append(args[1:len(args):len(args)], "-w", format)
				output := b.must(t, args[0], flags...)
				require.False(t, isShown(output), output)
				require.Contains(t, output, note)
				require.True(t, isShown(b.must(t, args[0], append(flags, "--show-secrets")...)), flags)
			}
		}
	}
	require.Contains(t, b.must(t, "history", "/by-value"), "name: db")
	require.Contains(t, b.must(t, "diff", "4"), "+plain 2")
}
