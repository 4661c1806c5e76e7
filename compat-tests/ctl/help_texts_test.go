package ctl

import (
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"etched.local/compat-tests/support/harness"
)

// description matches the prose of one line: the help of a metric, or the last column of an indented line.
var description = regexp.MustCompile(`(?m)^(?:# HELP \S+ |.*(?:   |\t)|  [a-z-]+  )(\w.* .*?)(?: \(default [^()]*\))?$`)

// descriptions returns the help texts in the output, in lower case and without a final full stop.
func descriptions(output string) map[string]bool {
	texts := map[string]bool{}
	for _, match := range description.FindAllStringSubmatch(output, -1) {
		texts[strings.ToLower(strings.TrimRight(match[1], ". "))] = true
	}
	return texts
}

// helpTree returns the help of a command and of all its subcommands.
func helpTree(t *testing.T, program string, command ...string) string {
	t.Helper()
	stdout, stderr, code := execute(t, program, append(slices.Clone(command), "--help")...)
	require.Zero(t, code, "%s %v: %s", program, command, stderr)
	output := stdout + stderr
	if _, rest, found := strings.Cut(output, "\nAvailable Commands:\n"); found {
		list, _, _ := strings.Cut(rest, "\n\n")
		for line := range strings.Lines(list) {
			output += helpTree(t, program, append(slices.Clone(command), strings.Fields(line)[0])...)
		}
	}
	return output
}

// allHelp returns the help of a server, its proxies and its tool, and the metrics of a member of a cluster.
func allHelp(t *testing.T, kind harness.Kind) string {
	t.Helper()
	member := harness.StartCluster(t, []harness.Kind{kind, kind}, "--metrics=extensive").Members[0]
	server := string(kind)
	return member.Metrics(t) + helpTree(t, server) + helpTree(t, server, "gateway") +
		helpTree(t, server, "grpc-proxy") + helpTree(t, server+"utl")
}

func TestHelpTextsAreNotCopiedFromEtcd(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	etcdctl, _, _ := execute(t, "etcdctl", "options")
	etcdTexts := descriptions(allHelp(t, harness.Etcd) + etcdctl)
	etchedTexts := descriptions(allHelp(t, harness.Etched))
	require.Greater(t, len(etcdTexts), 250, "the layout of etcd's help has changed")
	require.Greater(t, len(etchedTexts), 250, "the layout of etched's help has changed")
	for text := range etchedTexts {
		if etcdTexts[text] {
			t.Errorf("this help text is also etcd's; write a new one: %s", text)
		}
	}
}
