package api

import (
	"bytes"
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"
	"github.com/stretchr/testify/require"
	"sigs.k8s.io/yaml"

	. "etched.local/compat-tests/support/harness"
)

// monitoringFolder has the dashboard and the alert rules that come with etched.
const monitoringFolder = "../../packaging/monitoring"

type alertRule struct {
	Alert, Expr string
	Annotations map[string]string
}

func alertRules(t *testing.T) []alertRule {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(monitoringFolder, "alerts.yaml"))
	require.NoError(t, err)
	var file struct{ Groups []struct{ Rules []alertRule } }
	require.NoError(t, yaml.Unmarshal(text, &file))
	require.Len(t, file.Groups, 1)
	require.NotEmpty(t, file.Groups[0].Rules)
	return file.Groups[0].Rules
}

func dashboardQueries(t *testing.T) []string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(monitoringFolder, "dashboard.json"))
	require.NoError(t, err)
	var board struct {
		Templating struct{ List []struct{ Query string } }
		Panels     []struct {
			Title, Description string
			Targets            []struct{ Expr string }
		}
	}
	require.NoError(t, json.Unmarshal(text, &board))
	var queries []string
	for _, variable := range board.Templating.List {
		queries = append(queries, variable.Query)
	}
	for _, panel := range board.Panels {
		require.NotEmpty(t, panel.Description, panel.Title)
		require.NotEmpty(t, panel.Targets, panel.Title)
		for _, target := range panel.Targets {
			queries = append(queries, target.Expr)
		}
	}
	return queries
}

// Only etched has the metrics that begin with its name, and only etcd has those of Go.
func TestBothServersHaveTheMetricsOfOurDashboardAndAlerts(t *testing.T) {
	queries := dashboardQueries(t)
	for _, rule := range alertRules(t) {
		queries = append(queries, rule.Expr)
	}
	names := map[string]bool{}
	for _, query := range queries {
		for _, name := range regexp.MustCompile(`\b(etcd|etched|grpc_server|process|go)_[a-z0-9_]+`).FindAllString(query, -1) {
			// These come from `etchedutl backup run`, not from a server.
			if !strings.HasPrefix(name, "etched_backup_") {
				names[strings.TrimSuffix(name, "_bucket")] = true
			}
		}
	}
	// It exists only while a link is broken. The tests of `etchedutl status` depend on it.
	delete(names, "etched_peer_stream_failed")
	// A single server has no peer. The faults with packet loss depend on these.
	delete(names, "etched_peer_sent_segments_total")
	delete(names, "etched_peer_lost_segments_total")
	// These exist only while a prefix has a quota.
	delete(names, "etched_prefix_quota_bytes")
	delete(names, "etched_prefix_quota_used_bytes")
	require.Greater(t, len(names), 10)
	OnBoth(t, func(c *Case) {
		c.Put("a", "1")
		_, body := request(c, "GET", "/metrics")
		parser := expfmt.NewTextParser(model.UTF8Validation)
		families, err := parser.TextToMetricFamilies(bytes.NewBufferString(body))
		require.NoError(c, err)
		for name := range names {
			foreign := map[Kind]string{Etcd: "etched_", Etched: "go_"}[c.Server.Kind]
			if expected := !strings.HasPrefix(name, foreign); expected != (families[name] != nil) {
				c.Errorf("%s: expected %v", name, expected)
			}
		}
	}, "--peer-auto-tls")
}

func TestEachAlertNamesASectionThatHelps(t *testing.T) {
	for _, rule := range alertRules(t) {
		page, section, _ := strings.Cut(rule.Annotations["runbook"], "#")
		text, err := os.ReadFile(filepath.Join("..", "..", page))
		require.NoError(t, err, rule.Alert)
		var sections []string
		for _, heading := range regexp.MustCompile(`(?m)^#+ (.*)$`).FindAllStringSubmatch(string(text), -1) {
			sections = append(sections, strings.ReplaceAll(strings.ToLower(heading[1]), " ", "-"))
		}
		require.Contains(t, sections, section, rule.Alert)
	}
}

func TestTheAlertsFireWhenTheirTestsSaySo(t *testing.T) {
	t.Parallel()
	program := Promtool(t)
	for _, arguments := range [][]string{{"check", "rules", "alerts.yaml"}, {"test", "rules", "alerts.test.yaml"}} {
		command := exec.Command(program, arguments...)
		command.Dir = monitoringFolder
		output, err := command.CombinedOutput()
		require.NoError(t, err, "%s", output)
	}
}
