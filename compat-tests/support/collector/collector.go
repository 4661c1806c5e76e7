// Package collector receives spans over OTLP, as the OpenTelemetry Collector does, and shows them to a test.
package collector

import (
	"context"
	"encoding/hex"
	"fmt"
	"maps"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	collectorpb "go.opentelemetry.io/proto/otlp/collector/trace/v1"
	commonpb "go.opentelemetry.io/proto/otlp/common/v1"
	tracepb "go.opentelemetry.io/proto/otlp/trace/v1"
	"google.golang.org/grpc"
)

// patience is how long spans may take to arrive. Etcd sends its spans every five seconds.
const patience = 20 * time.Second

// Span is one span, with what its exporter says about itself.
type Span struct {
	// Resource has the attributes of the process that sent it.
	Resource          map[string]string
	Scope, Name, Kind string
	Trace, ID, Parent string
	Attributes        map[string]string
	Events            []string
	Status            string
	Start, End        time.Time
}

// Collector is a gRPC server that keeps all spans.
type Collector struct {
	// Address is where it listens, as gRPC's clients take it.
	Address string

	collectorpb.UnimplementedTraceServiceServer
	mu    sync.Mutex
	spans []Span
	// news is closed when there are more spans.
	news chan struct{}
}

// Start serves until the test ends.
func Start(t testing.TB) *Collector {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	return Serve(t, listener, listener.Addr().String())
}

// Serve serves on a listener, which has this address, until the test ends.
func Serve(t testing.TB, listener net.Listener, address string) *Collector {
	t.Helper()
	c := &Collector{Address: address, news: make(chan struct{})}
	server := grpc.NewServer()
	collectorpb.RegisterTraceServiceServer(server, c)
	go func() { _ = server.Serve(listener) }()
	t.Cleanup(server.Stop)
	return c
}

// Export takes one batch of an exporter.
func (c *Collector) Export(_ context.Context, request *collectorpb.ExportTraceServiceRequest) (*collectorpb.ExportTraceServiceResponse, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, from := range request.ResourceSpans {
		resource := attributes(from.GetResource().GetAttributes())
		for _, scope := range from.ScopeSpans {
			for _, span := range scope.Spans {
				c.spans = append(c.spans, read(resource, scope.GetScope().GetName(), span))
			}
		}
	}
	close(c.news)
	c.news = make(chan struct{})
	return &collectorpb.ExportTraceServiceResponse{}, nil
}

func read(resource map[string]string, scope string, span *tracepb.Span) Span {
	events := make([]string, 0, len(span.Events))
	for _, event := range span.Events {
		events = append(events, event.Name)
	}
	return Span{
		Resource: resource, Scope: scope, Name: span.Name, Kind: span.Kind.String(),
		Trace: hex.EncodeToString(span.TraceId), ID: hex.EncodeToString(span.SpanId), Parent: hex.EncodeToString(span.ParentSpanId),
		Attributes: attributes(span.Attributes), Events: events,
		Status: strings.TrimSpace(span.GetStatus().GetCode().String() + " " + span.GetStatus().GetMessage()),
		Start:  time.Unix(0, int64(span.StartTimeUnixNano)), End: time.Unix(0, int64(span.EndTimeUnixNano)),
	}
}

func attributes(all []*commonpb.KeyValue) map[string]string {
	values := map[string]string{}
	for _, one := range all {
		switch value := one.Value.GetValue().(type) {
		case *commonpb.AnyValue_StringValue:
			values[one.Key] = fmt.Sprintf("%q", value.StringValue)
		case *commonpb.AnyValue_IntValue:
			values[one.Key] = fmt.Sprint(value.IntValue)
		case *commonpb.AnyValue_BoolValue:
			values[one.Key] = fmt.Sprint(value.BoolValue)
		default:
			values[one.Key] = one.Value.String()
		}
	}
	return values
}

// Spans are all that have arrived, in the order of their start.
func (c *Collector) Spans() []Span {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.SortedStableFunc(slices.Values(c.spans), func(a, b Span) int { return a.Start.Compare(b.Start) })
}

// Await waits until the spans that have arrived are enough, and returns them.
func (c *Collector) Await(t testing.TB, what string, enough func([]Span) bool) []Span {
	t.Helper()
	end := time.After(patience)
	for {
		c.mu.Lock()
		news := c.news
		c.mu.Unlock()
		spans := c.Spans()
		if enough(spans) {
			return spans
		}
		select {
		case <-news:
		case <-end:
			t.Fatalf("not within %v: %s; there are\n%s", patience, what, Tree(spans, ""))
		}
	}
}

// Named are the spans with one of these names.
func Named(spans []Span, names ...string) []Span {
	return slices.DeleteFunc(slices.Clone(spans), func(span Span) bool { return !slices.Contains(names, span.Name) })
}

// Tree shows the spans below a parent, one in a line, with what they say except for ids and times.
func Tree(spans []Span, parent string) string {
	lines := strings.Builder{}
	for _, span := range spans {
		if span.Parent != parent {
			continue
		}
		said := []string{span.Name, span.Kind}
		for _, name := range slices.Sorted(maps.Keys(span.Attributes)) {
			said = append(said, name+"="+span.Attributes[name])
		}
		said = append(said, fmt.Sprint(span.Events), span.Status)
		fmt.Fprintln(&lines, strings.Join(said, " "))
		for line := range strings.Lines(Tree(spans, span.ID)) {
			lines.WriteString("    " + line)
		}
	}
	return lines.String()
}
