package clusters

import (
	"regexp"
	"strings"
	"testing"

	. "etched.local/compat-tests/support/harness"
)

// What raft says of an election; members are told apart by their ids.
var election = regexp.MustCompile(`^<id> (is starting a new election|became|\[logterm: \d+, index: \d+\] sent \w+ request to <id>|` +
	`received \w+ from <id>|has received \d \w+ votes and \d vote rejections|` +
	`\[logterm: \d+, index: \d+, vote: (0|<id>)\] cast \w+ for <id> \[logterm: \d+, index: \d+\])`)

var memberID = regexp.MustCompile(`\b[0-9a-f]{13,16}\b`)

// elected are the kinds of lines that the members of a cluster write until all serve.
func elected(t *testing.T, kind Kind) map[string]bool {
	t.Helper()
	found := map[string]bool{}
	for _, member := range StartCluster(t, []Kind{kind, kind, kind}).Members {
		for _, line := range member.Lines("") {
			if line.Text("logger") != "raft" {
				continue
			}
			shape := election.FindString(memberID.ReplaceAllString(line.Text("msg"), "<id>"))
			shape = regexp.MustCompile(`\d+`).ReplaceAllString(shape, "N")
			found[strings.Replace(shape, "vote: <id>", "vote: N", 1)] = true
		}
	}
	delete(found, "")
	return found
}

func TestElectionsAreLoggedAsEtcdLogsThem(t *testing.T) {
	etcd, etched := elected(t, Etcd), elected(t, Etched)
	for line := range etcd {
		if !etched[line] {
			t.Errorf("only etcd says %q", line)
		}
	}
	for _, said := range []string{"cast MsgVote for", "received MsgVoteResp from", "sent MsgVote request to"} {
		if !strings.Contains(strings.Join(keys(etched), "\n"), said) {
			t.Errorf("nobody %s: %v", said, etched)
		}
	}
}

func keys(of map[string]bool) (all []string) {
	for key := range of {
		all = append(all, key)
	}
	return all
}
