package api

import (
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	. "etched.local/compat-tests/support/harness"
)

// lines are those of a metric at /metrics.
func lines(c *Case, name string) string {
	c.Helper()
	var found []string
	_, body := request(c, "GET", "/metrics")
	for _, line := range strings.Split(body, "\n") {
		if strings.HasPrefix(line, name) {
			found = append(found, line)
		}
	}
	return strings.Join(found, "\n")
}

func TestFailedPromotionsAreCountedByTheirReason(t *testing.T) {
	OnBoth(t, func(c *Case) {
		const metric = "etcd_server_learner_promote_failures"
		c.Note("before", lines(c, metric))
		for _, id := range []uint64{123, 123} {
			if _, err := c.Cluster.MemberPromote(c.Context(), &pb.MemberPromoteRequest{ID: id}); err == nil {
				c.Error("a promotion of nobody")
			}
		}
		c.Note("after", lines(c, metric))
	})
}
