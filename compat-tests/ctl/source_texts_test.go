package ctl

// Extracts texts from the Rust sources. Most warnings cannot be caused on demand, but all can be read.

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

const repositoryRoot = "../.."

var (
	rustToken       = regexp.MustCompile(`(?s)//[^\n]*|r#".*?"#|'\\?.'|"(?:[^"\\]|\\.)*"|\b(?:info|warn|error)!\(|unreachable!\(|\w*\(|\)`)
	rustTestModule  = regexp.MustCompile(`(?s)#\[cfg\(test\)\]\nmod \w+ \{.*`)
	rustLineBreak   = regexp.MustCompile(`\\\n\s*`)
	rustPlaceholder = regexp.MustCompile(`\{[^{}]*\}`)
)

// sourceText is a string literal outside tests, with {} for each placeholder.
type sourceText struct {
	// file is relative to the directory of the crates.
	file, text string
	// level is set if the text is a log message.
	level string
}

func fileText(t *testing.T, path ...string) string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(path...))
	require.NoError(t, err)
	return string(text)
}

// submatches returns the first group of each match.
func submatches(pattern, text string) (groups []string) {
	for _, match := range regexp.MustCompile(pattern).FindAllStringSubmatch(text, -1) {
		groups = append(groups, match[1])
	}
	return groups
}

func sourceTexts(t *testing.T) (texts []sourceText) {
	t.Helper()
	crates := filepath.Join(repositoryRoot, "crates")
	require.NoError(t, fs.WalkDir(os.DirFS(crates), ".", func(file string, _ fs.DirEntry, err error) error {
		if strings.HasSuffix(file, ".rs") && strings.Contains(file, "/src/") && !strings.Contains(file, "tests") {
			texts = append(texts, literals(file, rustTestModule.ReplaceAllString(fileText(t, crates, file), ""))...)
		}
		return err
	}))
	return texts
}

func literals(file, source string) (texts []sourceText) {
	var calls []string
	// For each open call, the index of its last literal. In a log macro, that is the message.
	var last []int
	for _, token := range rustToken.FindAllString(source, -1) {
		top := len(calls) - 1
		switch {
		case token[0] == '"':
			if top >= 0 {
				last[top] = len(texts)
			}
			text := rustPlaceholder.ReplaceAllString(rustLineBreak.ReplaceAllString(token[1:len(token)-1], ""), "{}")
			texts = append(texts, sourceText{file: file, text: strings.TrimSpace(text)})
		case token == ")" && top >= 0:
			if level, isLog := strings.CutSuffix(calls[top], "!("); isLog && last[top] >= 0 {
				texts[last[top]].level = level
			}
			calls, last = calls[:top], last[:top]
		case token[0] != '/' && strings.HasSuffix(token, "("):
			calls, last = append(calls, token), append(last, -1)
		}
	}
	return texts
}
