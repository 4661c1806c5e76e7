package harness

import (
	"regexp"
	"strings"
)

var (
	helpSummary = regexp.MustCompile(`^.+\n\n(Usage:\n)`)
	helpHint    = regexp.MustCompile(`(?m)^\w+ (".* \[command\] --help").*$`)
	helpCommand = regexp.MustCompile(`(?m)^(  [a-z-]+)  +\S.*$`)
	helpFlag    = regexp.MustCompile(`(?m)^(  (?:-\w,|   ) --[\w-]+(?: \w+)?)   +\S.*$`)
	helpDefault = regexp.MustCompile(` \(default (?:"[^"]*"|\[[^\]]*\]|\w+)\)$`)
)

// WithoutDescriptions removes the prose from help output in cobra's layout, because etched words it differently from
// etcd. The usage lines, the command names, the names, types and defaults of flags, and all other output remain.
func WithoutDescriptions(output string) string {
	if !strings.Contains(output, "Usage:\n") {
		return output
	}
	output = helpSummary.ReplaceAllString(output, "$1")
	output = helpHint.ReplaceAllString(output, "$1")
	output = helpCommand.ReplaceAllString(output, "$1")
	return helpFlag.ReplaceAllStringFunc(output, func(line string) string {
		return helpFlag.FindStringSubmatch(line)[1] + helpDefault.FindString(line)
	})
}
