package kube

import (
	"strconv"
	"testing"
)

func TestWithoutRangeStreamTheApiserverReadsPages(t *testing.T) {
	needsRangeStream(t)
	options := Options{WithoutRangeStream: true, Flags: []string{"--etcd-count-metric-poll-period=2s"}}
	OnOwn(t, options, func(c *Case) {
		if c.refusing.refused.Load() == 0 {
			c.Error("the apiserver has not tried it")
		}
		for _, r := range resources {
			const objects = 250
			c.Fill(r, 0, objects)
			page := c.List(query(r.path(c), "limit", strconv.Itoa(pageSize)))
			items := page.Items
			for page.Metadata.Continue != "" {
				page = c.List(query(r.path(c), "limit", strconv.Itoa(pageSize), "continue", page.Metadata.Continue))
				items = append(items, page.Items...)
			}
			expectOriginals(c, r, objects, "pages", items)
			expectOriginals(c, r, objects, "a list without limit", c.List(r.path(c)).Items)
			expectStreamingList(c, r, objects)
			// With a selector it looks for more until the page is full.
			few := c.List(query(r.path(c), "limit", "3", "fieldSelector", "metadata.name="+itemName(200)))
			if len(few.Items) != 1 {
				c.Errorf("%d %s selected", len(few.Items), r.name)
			}
		}
		// The apiserver has no cache of Events, so it asks the store how many there are; here no other test makes any.
		c.Eventually("the number of events", func() bool {
			counted := c.Metric("apiserver_resource_objects", `resource="events"`)
			return counted == float64(len(c.List("/api/v1/events").Items))
		})
		if served := c.StoreMetric("grpc_server_handled_total", `grpc_method="RangeStream"`); served != 0 {
			c.Errorf("the store has answered %v calls of RangeStream", served)
		}
	})
}
