package faults

// The cells in which etched is worse than etcd on purpose. None is of a client with a choice.

import (
	"math"
	"regexp"
	"slices"
)

type exception struct {
	// rows is a regular expression for their names.
	rows   string
	counts []string
	// more is how many more than etcd a cell may have.
	more   int
	reason string
}

const unlimited = math.MaxInt32

var exceptions = []exception{
	{"snapshot-while-running", []string{"closed streams"}, 1,
		"A member closes its connections when it has received a snapshot (decision 0034)."},
	{"restart-firewall|restart-wrong-certificate|all-start-apart", []string{"old values"}, unlimited,
		"A member that starts without a quorum serves serializable reads to clients without a choice. On etcd these reads fail."},
}

func excused(r row, k kind, count string) int {
	for _, e := range exceptions {
		if !k.hasChoice && slices.Contains(e.counts, count) && regexp.MustCompile(e.rows).MatchString(r.name) {
			return e.more
		}
	}
	return 0
}
