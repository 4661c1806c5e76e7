package harness

import (
	"fmt"
	"strings"
	"testing"

	dto "github.com/prometheus/client_model/go"
	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"
	"github.com/stretchr/testify/require"
)

// Handled is how many calls of a method, as "package.Service/Method", have ended, by their codes, as the server counts
// them.
func Handled(t testing.TB, s *Server, method string) map[string]float64 {
	t.Helper()
	codes := map[string]float64{}
	for _, metric := range scrape(t, s)["grpc_server_handled_total"].GetMetric() {
		labels := map[string]string{}
		for _, label := range metric.Label {
			labels[label.GetName()] = label.GetValue()
		}
		if labels["grpc_service"]+"/"+labels["grpc_method"] == method {
			codes[labels["grpc_code"]] = metric.GetCounter().GetValue()
		}
	}
	return codes
}

// Metric is the sum of all series of a gauge or a counter.
func Metric(t testing.TB, s *Server, name string) (sum float64) {
	t.Helper()
	family := scrape(t, s)[name]
	require.NotNil(t, family, name)
	for _, series := range family.Metric {
		sum += series.GetGauge().GetValue() + series.GetCounter().GetValue()
	}
	return sum
}

// Metrics is the server's page of metrics.
func (s *Server) Metrics(t testing.TB) string {
	t.Helper()
	return Page(t, s.URL()+"/metrics")
}

// Sample is the value of one series in a page of metrics. The series is named as the page does.
func Sample(t testing.TB, page, series string) (value float64) {
	t.Helper()
	_, rest, _ := strings.Cut("\n"+page, "\n"+series+" ")
	_, err := fmt.Sscan(rest, &value)
	require.NoError(t, err, "the value of %s", series)
	return value
}

func scrape(t testing.TB, s *Server) map[string]*dto.MetricFamily {
	t.Helper()
	parser := expfmt.NewTextParser(model.UTF8Validation)
	families, err := parser.TextToMetricFamilies(strings.NewReader(s.Metrics(t)))
	require.NoError(t, err)
	return families
}
