package harness

import (
	"encoding/json"
	"strings"
)

// LogLine is one line of a server's log, by field.
type LogLine map[string]any

// Lines are those of the last run whose message begins with this text, in their order.
func (s *Server) Lines(message string) (found []LogLine) {
	for text := range strings.SplitSeq(s.Log(), "\n") {
		var line LogLine
		if json.Unmarshal([]byte(text), &line) != nil {
			continue
		}
		if msg, ok := line["msg"].(string); ok && strings.HasPrefix(msg, message) {
			found = append(found, line)
		}
	}
	return found
}

// Text is a field that holds one, or nothing.
func (l LogLine) Text(field string) string {
	text, _ := l[field].(string)
	return text
}
