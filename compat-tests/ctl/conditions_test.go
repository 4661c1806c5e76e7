package ctl

// The server's warnings, the alerts, `etchedutl status` and the manual must agree on what can be wrong.

import (
	"os/exec"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

const conditionMap = "testdata/conditions.txt"

// serverCrates can log while a member runs. The other crates belong to tools, or log only during startup.
var serverCrates = regexp.MustCompile(`^(\w+/)?(api|apply|audit|authentication|cluster|consensus|member|net|server|storage|system|tls|transport|wal)/`)

type definedCondition struct{ name, severity, manual string }

func definedConditions(t *testing.T) map[string]definedCondition {
	conditions := map[string]definedCondition{}
	rows := regexp.MustCompile(`(\w+) = "([a-z-]+)", (\w+), \w+, "(.*)";`)
	for _, row := range rows.FindAllStringSubmatch(fileText(t, repositoryRoot, "crates/monitoring/conditions/src/lib.rs"), -1) {
		conditions[row[2]] = definedCondition{row[1], row[3], row[4]}
	}
	require.NotEmpty(t, conditions)
	return conditions
}

// documentedFindings returns the heading above each ID.
func documentedFindings(t *testing.T) map[string]string {
	headings := map[string]string{}
	for _, section := range strings.Split(fileText(t, repositoryRoot, "docs/STATUS.md"), "\n##") {
		if heading, body, _ := strings.Cut(section, "\n"); strings.Contains(body, "| ID | Cause |") {
			for _, id := range submatches("(?m)^\\| `([a-z-]+)` \\|", body) {
				headings[id] = heading
			}
		}
	}
	return headings
}

func TestEveryConditionHasRuleAndManualSection(t *testing.T) {
	t.Parallel()
	defined, documented := definedConditions(t), documentedFindings(t)
	assert.Len(t, documented, len(defined))
	var rules string
	for _, module := range submatches(`(?m)^mod (\w+);`, fileText(t, repositoryRoot, "crates/tools/status/src/rules/mod.rs")) {
		rules += fileText(t, repositoryRoot, "crates/tools/status/src/rules", module+".rs")
	}
	for id, condition := range defined {
		assert.Contains(t, documented[id], condition.severity, id)
		assert.True(t, strings.Contains(rules, "Condition::"+condition.name), "%s has no rule", id)
		page, section, _ := strings.Cut(condition.manual, "#")
		text := strings.ReplaceAll(strings.ToLower(fileText(t, repositoryRoot, "docs", page)), " ", "-")
		assert.True(t, section == "" || strings.Contains(text, "#-"+section+"\n"), condition.manual)
	}
}

func warningsAndAlerts(t *testing.T) nameSet {
	names := nameSet{}
	for _, s := range sourceTexts(t) {
		if serverCrates.MatchString(s.file) && (s.level == "warn" || s.level == "error") {
			if s.text == "{}" {
				s.text = "any message of " + s.file
			}
			names.add("log", s.text)
		}
	}
	etcd, err := exec.Command("go", "list", "-m", "-f", "{{.Dir}}", "go.etcd.io/etcd/v3").Output()
	require.NoError(t, err)
	mixin := fileText(t, strings.TrimSpace(string(etcd)), "contrib/mixin/alerts/alerts.libsonnet")
	for _, name := range submatches(`\balert: '?(\w+)`, mixin+fileText(t, repositoryRoot, "packaging/monitoring/alerts.yaml")) {
		names.add("alert", name)
	}
	return names
}

func TestEveryWarningAndAlertMapsToConditionOrIsExempt(t *testing.T) {
	t.Parallel()
	defined, unlisted := definedConditions(t), warningsAndAlerts(t)
	for _, group := range strings.Split(strings.TrimSpace(fileText(t, conditionMap)), "\n\n")[1:] {
		lines := strings.Split(group, "\n")
		if !strings.HasPrefix(lines[0], "none: ") {
			for id := range strings.FieldsSeq(lines[0]) {
				assert.NotZero(t, defined[id], "there is no condition %s", id)
			}
		}
		for _, line := range lines[1:] {
			assert.True(t, unlisted[strings.TrimSpace(line)], "remove from %s: %s", conditionMap, line)
			delete(unlisted, strings.TrimSpace(line))
		}
	}
	for line := range unlisted {
		t.Errorf("add to %s: %s", conditionMap, line)
	}
}
