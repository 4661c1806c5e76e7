package api

import (
	"regexp"
	"strconv"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	. "etched.local/compat-tests/support/harness"
)

// logged waits until the server's log has a line with this text.
func logged(c *Case, text string) {
	c.Helper()
	c.Eventually("a log line with "+text, func() bool { return strings.Contains(c.Server.Log(), text) })
}

var hashesChecked = regexp.MustCompile(`"number-of-hashes-checked":(\d+)`)

// checked is how many hashes all checks together looked at: one may begin between two compactions.
func checked(log string) (all int) {
	for _, found := range hashesChecked.FindAllStringSubmatch(log, -1) {
		number, _ := strconv.Atoi(found[1])
		all += number
	}
	return all
}

func TestALoneMembersCorruptionChecksPass(t *testing.T) {
	OnBoth(t, func(c *Case) {
		for i := range 50 {
			c.Put("k", strings.Repeat("v", i))
		}
		for _, revision := range []int64{10, 20, 30} {
			Call(c, c.KV.Compact, &pb.CompactionRequest{Revision: revision, Physical: true})
		}
		logged(c, "enabled corruption checking")
		logged(c, "finished peer corruption check")
		logged(c, "starting compact hash check")
		c.Eventually("the hash of each compaction checked", func() bool { return checked(c.Server.Log()) >= 3 })
		if strings.Contains(c.Server.Log(), "initial corruption check") {
			c.Error("a first start has nothing to be checked")
		}
		Ask(c, "hash kept of a compaction", c.Maintenance.HashKV, &pb.HashKVRequest{Revision: 20})
		c.Crash()
		logged(c, "starting initial corruption check")
		logged(c, "initial corruption checking passed; no corruption")
		logged(c, "finished peer corruption check")
		Ask(c, "no alarm", c.Maintenance.Alarm, &pb.AlarmRequest{})
		c.Put("k", "still writable")
		c.Everything("all there")
	}, "--corrupt-check-time", "50ms", "--compact-hash-check-time", "100ms",
		"--feature-gates", "CompactHashCheck=true,InitialCorruptCheck=true")
}
