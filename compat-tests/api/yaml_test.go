package api

import (
	"encoding/json"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"sigs.k8s.io/yaml"
)

// What etched's tests hold its reader of config files against is what the library of etcd says.
func TestTheFactsAboutYamlAreThoseOfTheLibrary(t *testing.T) {
	_, here, _, _ := runtime.Caller(0)
	facts, err := os.ReadFile(filepath.Join(filepath.Dir(here), "..", "..", "crates", "support", "server-flags", "tests", "yaml_facts.tsv"))
	require.NoError(t, err)
	for line := range strings.Lines(string(facts)) {
		document, expected, _ := strings.Cut(strings.TrimSuffix(line, "\n"), "\t")
		var text string
		require.NoError(t, json.Unmarshal([]byte(document), &text))
		said, err := yaml.YAMLToJSON([]byte(text))
		if err != nil {
			said = []byte("refused: " + err.Error())
		}
		if string(said) != expected {
			t.Errorf("%s\n    is   %s\n    said %s", document, said, expected)
		}
	}
}
