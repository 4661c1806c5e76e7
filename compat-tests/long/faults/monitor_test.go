package faults

// Probes and alerts. The test scrapes the members, and promtool evaluates the rules on these series.
//
// A fault lasts for seconds, and a rule waits for minutes. So an alert counts as soon as it is pending.

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"etched.local/compat-tests/support/harness"
)

const (
	scrapeInterval, scrapeTimeout = 2 * time.Second, 3 * time.Second
	allProbesPass                 = "200 200 200"
)

var ruleFiles = []string{"../../../packaging/monitoring/alerts.yaml", "usual_alerts.yaml"}

// scrape is what all members have told at one time. The keys are their names.
type scrape struct {
	startTime, endTime time.Time
	// probes has the codes of /livez, /readyz and /health, with "-" for no response.
	probes map[string]string
	// pages has an empty text for a member that is down.
	pages map[string]string
	// alerts has the name of each, and its member after an @ if it has one.
	alerts []string
}

func fetch(ctx context.Context, url string) (code, body string) {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return "-", ""
	}
	client := http.Client{Timeout: scrapeTimeout, Transport: &http.Transport{DisableKeepAlives: true, DisableCompression: true}}
	response, err := client.Do(request)
	if err != nil {
		return "-", ""
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if err != nil || response.StatusCode != http.StatusOK {
		text = nil
	}
	return fmt.Sprint(response.StatusCode), string(text)
}

func scrapeMembers(ctx context.Context, members []*member) scrape {
	s := scrape{startTime: time.Now(), probes: map[string]string{}, pages: map[string]string{}}
	codes, bodies := make([][4]string, len(members)), make([][4]string, len(members))
	var requests sync.WaitGroup
	for i, m := range members {
		for n, path := range []string{"/metrics", "/livez", "/readyz", "/health"} {
			requests.Go(func() { codes[i][n], bodies[i][n] = fetch(ctx, m.metricsURL+path) })
		}
	}
	requests.Wait()
	for i, m := range members {
		s.pages[m.Name], s.probes[m.Name] = bodies[i][0], strings.Join(codes[i][1:], " ")
	}
	s.endTime = time.Now()
	return s
}

// keepScraping returns the scrapes that were complete when the context ended.
func keepScraping(ctx context.Context, members []*member) (scrapes []*scrape) {
	var wg sync.WaitGroup
	for active := true; active; active = harness.Sleep(ctx, scrapeInterval) {
		next := new(scrape)
		scrapes = append(scrapes, next)
		wg.Go(func() {
			if s := scrapeMembers(ctx, members); ctx.Err() == nil {
				*next = s
			}
		})
	}
	wg.Wait()
	if i := slices.IndexFunc(scrapes, func(s *scrape) bool { return s.endTime.IsZero() }); i >= 0 {
		return scrapes[:i]
	}
	return scrapes
}

// inputSeries has the metrics that the rules name, in promtool's notation.
func inputSeries(t *testing.T, scrapes []*scrape, rules string) (inputs []object) {
	isUsed, series := map[string]bool{}, map[string][]string{}
	for _, word := range regexp.MustCompile(`\w+`).FindAllString(rules, -1) {
		isUsed[word] = true
	}
	for i, s := range scrapes {
		for instance, page := range s.pages {
			for sample := range strings.Lines(fmt.Sprintln("up", min(1, len(page))) + page) {
				end, gap := strings.IndexAny(sample, "{ "), strings.LastIndexByte(sample, ' ')
				if end < 0 || !isUsed[sample[:end]] {
					continue
				}
				value, err := strconv.ParseFloat(strings.TrimSpace(sample[gap:]), 64)
				require.NoError(t, err, sample)
				// promtool's clock begins at 0.
				if strings.HasSuffix(sample[:end], "_timestamp_seconds") && value > 0 {
					value -= float64(scrapes[0].startTime.Unix())
				}
				key := fmt.Sprintf(`%s{job="etcd",instance=%q,%s}`, sample[:end], instance, strings.Trim(sample[end:gap], "{}"))
				if series[key] == nil {
					series[key] = slices.Repeat([]string{"stale"}, len(scrapes))
				}
				series[key][i] = strconv.FormatFloat(value, 'f', -1, 64)
			}
		}
	}
	for key, values := range series {
		// Thousands of gRPC's counters never move.
		if !strings.HasPrefix(key, "grpc_") || slices.ContainsFunc(values, func(v string) bool { return v != "0" && v != "stale" }) {
			inputs = append(inputs, object{"series": key, "values": strings.Join(values, " ")})
		}
	}
	return inputs
}

var (
	promtoolResult = regexp.MustCompile(`got: ?(.*)`)
	promtoolAlert  = regexp.MustCompile(`alertname="(\w+)"(?:, instance="(\w+)")?`)
)

// evaluateAlerts fills in the alerts of each scrape. promtool prints only unexpected results, so each query has a result and
// expects none.
func evaluateAlerts(t *testing.T, scrapes []*scrape) {
	require.NotEmpty(t, scrapes)
	var paths []string
	var rules string
	for _, name := range ruleFiles {
		path, err := filepath.Abs(name)
		require.NoError(t, err)
		text, err := os.ReadFile(path)
		require.NoError(t, err)
		paths, rules = append(paths, path), rules+string(text)
	}
	var queries []object
	for i := range scrapes {
		queries = append(queries, object{"expr": "count by (alertname, instance) (ALERTS) or vector(0)",
			"eval_time": (time.Duration(i) * scrapeInterval).String()})
	}
	text, err := json.Marshal(object{"rule_files": paths, "evaluation_interval": scrapeInterval.String(), "tests": []object{
		{"interval": scrapeInterval.String(), "input_series": inputSeries(t, scrapes, rules), "promql_expr_test": queries}}})
	require.NoError(t, err)
	file := filepath.Join(t.TempDir(), "series.yaml")
	require.NoError(t, os.WriteFile(file, text, 0o600))
	output, err := exec.Command(harness.Promtool(t), "test", "rules", file).CombinedOutput()
	results := promtoolResult.FindAllString(string(output), -1)
	require.Len(t, results, len(scrapes), "promtool: %v: %s", err, output)
	for i, result := range results {
		for _, match := range promtoolAlert.FindAllStringSubmatch(result, -1) {
			scrapes[i].alerts = append(scrapes[i].alerts, strings.TrimSuffix(match[1]+"@"+match[2], "@"))
		}
	}
}

// commonAlerts returns those of all these scrapes. An alert that comes and goes never fires.
func commonAlerts(scrapes []*scrape) []string {
	return slices.DeleteFunc(slices.Sorted(slices.Values(scrapes[0].alerts)), func(alert string) bool {
		return slices.ContainsFunc(scrapes, func(s *scrape) bool { return !slices.Contains(s.alerts, alert) })
	})
}
