package kube

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"etched.local/compat-tests/support/collector"
	"etched.local/compat-tests/support/harness"
)

const tracing = `apiVersion: apiserver.config.k8s.io/v1
kind: TracingConfiguration
samplingRatePerMillion: 1000000
endpoint: %s
`

func TestATraceLeadsFromTheApiserverToTheDisk(t *testing.T) {
	spans := collector.Start(t)
	config := filepath.Join(t.TempDir(), "tracing.yaml")
	if err := os.WriteFile(config, fmt.Appendf(nil, tracing, spans.Address), 0o600); err != nil {
		t.Fatal(err)
	}
	options := Options{
		Flags:      []string{"--tracing-config-file=" + config},
		StoreFlags: []string{"--enable-distributed-tracing", "--distributed-tracing-address=" + spans.Address},
	}
	OnOwn(t, options, func(c *Case) {
		// Both servers have the same collector.
		name := "traced-by-" + string(c.Kind)
		if said := c.kubectl("", "create", "configmap", name); said.Code != 0 {
			c.Fatal(said.Err)
		}
		key := fmt.Sprintf("%q", "/registry/configmaps/"+c.Namespace+"/"+name)
		var way []collector.Span
		all := spans.Await(c, "a trace from the apiserver to "+key, func(all []collector.Span) bool {
			way = wayTo(all, func(span collector.Span) bool { return span.Attributes["success_first_key"] == key })
			return len(way) > 0
		})
		for _, span := range way {
			c.Notef("%s: %s %s", span.Resource["service.name"], span.Name, span.Kind)
		}
		if c.Kind == harness.Etcd {
			return
		}
		trace := slices.DeleteFunc(all, func(span collector.Span) bool { return span.Trace != way[0].Trace })
		if len(collector.Named(trace, "fdatasync")) != 1 {
			c.Errorf("it does not lead to the disk:\n%s", collector.Tree(trace, ""))
		}
	})
}

// wayTo are the spans from a root to the span that fits. Nothing while one of them is missing.
func wayTo(all []collector.Span, fits func(collector.Span) bool) []collector.Span {
	at := slices.IndexFunc(all, fits)
	if at < 0 {
		return nil
	}
	way := []collector.Span{all[at]}
	for way[0].Parent != "" {
		at := slices.IndexFunc(all, func(span collector.Span) bool { return span.ID == way[0].Parent })
		if at < 0 {
			return nil
		}
		way = slices.Insert(way, 0, all[at])
	}
	return way
}
