package harness

import (
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// NonrootVariables are the variables for the server that the Containerfile puts into the nonroot image.
func NonrootVariables(t testing.TB) []string {
	t.Helper()
	_, here, _, _ := runtime.Caller(0)
	text, err := os.ReadFile(filepath.Join(filepath.Dir(here), "..", "..", "..", "packaging", "Containerfile"))
	require.NoError(t, err)
	_, stage, found := strings.Cut(string(text), " AS nonroot\n")
	require.True(t, found)
	stage, _, _ = strings.Cut(stage, "\nFROM ")
	return regexp.MustCompile(`ETCHED_\w+=\S+`).FindAllString(stage, -1)
}
