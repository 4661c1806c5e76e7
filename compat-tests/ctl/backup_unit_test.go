// The backup's systemd unit, and the scrape configuration of docs/MONITORING.md that includes it.

package ctl

import (
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"sigs.k8s.io/yaml"

	"etched.local/compat-tests/support/harness"
	"etched.local/compat-tests/support/process"
)

const backupUnitFile = "packaging/backup/etched-backup.service"

// backupUnitCommand returns the command that systemd runs if the environment file has these lines.
func backupUnitCommand(t *testing.T, lines ...string) *exec.Cmd {
	t.Helper()
	unit := fileText(t, repositoryRoot, backupUnitFile)
	environment := append(submatches(`(?m)^Environment="(.*)"$`, unit), lines...)
	values := map[string]string{}
	for _, line := range environment {
		name, value, _ := strings.Cut(line, "=")
		values[name] = value
	}
	var words []string
	for word := range strings.FieldsSeq(submatches(`(?m)^ExecStart=(.*)$`, unit)[0]) {
		switch {
		case strings.HasPrefix(word, "${"):
			words = append(words, values[strings.Trim(word, "${}")])
		case strings.HasPrefix(word, "$"):
			words = append(words, strings.Fields(values[word[1:]])...)
		default:
			words = append(words, word)
		}
	}
	command := exec.Command(harness.Binary(words[0]), words[1:]...)
	command.Env = environment
	return process.Tied(command)
}

func TestBackupUnitTakesAllSettingsFromItsEnvironmentFile(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	from, b := sourceOf(t, harness.Etched), backups{place: filepath.Join(t.TempDir(), "with a space")}
	require.Subset(t, backupUnitCommand(t).Args, []string{"--keep-hourly", "--keep-daily"})
	command := backupUnitCommand(t, "ETCDCTL_ENDPOINTS="+from.Server.URL(), "BACKUP_PLACE="+b.place,
		"BACKUP_METRICS_ADDR=", "BACKUP_RETENTION=", "BACKUP_FLAGS=--recipient "+publicAgeKey)
	require.NotContains(t, strings.Join(command.Args, " "), "--keep")
	running := follow(t, command)
	b.reaches(t, from)
	stop(t, running)
	encrypted, err := filepath.Glob(filepath.Join(b.place, "*", "changes", "*.age"))
	require.NoError(t, err)
	require.NotEmpty(t, encrypted)
}

// documentedScrapeJobs returns the name of the job for each port that docs/MONITORING.md scrapes.
func documentedScrapeJobs(t *testing.T) map[string]string {
	t.Helper()
	blocks := submatches("```yaml\n([^`]*scrape_configs:[^`]*)```", fileText(t, repositoryRoot, "docs/MONITORING.md"))
	require.Len(t, blocks, 1)
	var config struct {
		Jobs []struct {
			Name   string                       `json:"job_name"`
			Groups []struct{ Targets []string } `json:"static_configs"`
		} `json:"scrape_configs"`
	}
	require.NoError(t, yaml.Unmarshal([]byte(blocks[0]), &config))
	jobs := map[string]string{}
	for _, job := range config.Jobs {
		for _, group := range job.Groups {
			for _, target := range group.Targets {
				_, port, _ := strings.Cut(target, ":")
				jobs[port] = job.Name
			}
		}
	}
	return jobs
}

// missingAlertSeries lists the metrics that an alert needs and that no page has.
func missingAlertSeries(t *testing.T, pages ...string) (missing []string) {
	t.Helper()
	var file struct {
		Groups []struct {
			Rules []struct{ Alert, Expr string }
		}
	}
	require.NoError(t, yaml.Unmarshal([]byte(fileText(t, repositoryRoot, "packaging/monitoring/alerts.yaml")), &file))
	require.NotEmpty(t, file.Groups)
	scraped := submatches(`(?m)^(\w+)[{ ]`, strings.Join(pages, "\n"))
	for _, group := range file.Groups {
		for _, rule := range group.Rules {
			names := submatches(`\b((?:etcd|etched|grpc_server|process)_\w+|up\b)`, rule.Expr)
			require.NotEmpty(t, names, rule.Alert)
			for _, name := range names {
				// Prometheus itself adds `up` for each target.
				if name != "up" && !slices.Contains(scraped, name) {
					missing = append(missing, rule.Alert+": "+name)
				}
			}
		}
	}
	return missing
}

func TestEachAlertHasItsSeriesUnderTheDocumentedScrapeConfiguration(t *testing.T) {
	t.Parallel()
	harness.NeedsEtched(t)
	jobs := documentedScrapeJobs(t)
	jobAt := func(file, variable string) string {
		port := submatches(variable+`=http://[\d.]+:(\d+)`, fileText(t, repositoryRoot, file))[0]
		require.Contains(t, jobs, port, "no job scrapes the port in %s", file)
		return jobs[port]
	}
	memberJob, backupJob := jobAt("packaging/etched.env", "ETCD_LISTEN_METRICS_URLS"), jobAt(backupUnitFile, "BACKUP_METRICS_ADDR")
	// The rules count each target of a matching job as a member.
	for _, pattern := range submatches(`job=~"(.*?)"`, fileText(t, repositoryRoot, "packaging/monitoring/alerts.yaml")) {
		selector := regexp.MustCompile("^(?:" + pattern + ")$")
		require.Regexp(t, selector, memberJob)
		require.NotRegexp(t, selector, backupJob)
	}

	// Some series exist only with a certificate, a prefix quota or a broken link.
	cluster := harness.StartCluster(t, slices.Repeat([]harness.Kind{harness.Etched}, 3), "--peer-auto-tls")
	member, backupAddress := cluster.Members[0], harness.FreePort(t)
	harness.MustRun(t, exec.Command(harness.Binary("etchedutl"), "quota", "set", "/app/", "1MiB", "--endpoints", member.URL()))
	follow(t, backupUnitCommand(t, "ETCDCTL_ENDPOINTS="+member.URL(), "BACKUP_PLACE="+inFolder(t).place,
		"BACKUP_METRICS_ADDR=http://"+backupAddress)).says("stored a base", 1)
	cluster.Members[2].Kill()

	var missing []string
	defer func() { require.Empty(t, missing) }()
	harness.WithinSlowly(t, patience, "a series for each metric in the alerts", func() bool {
		missing = missingAlertSeries(t, member.Metrics(t), get(t, "http://"+backupAddress+"/metrics"))
		return len(missing) == 0
	})
	require.Contains(t, missingAlertSeries(t, member.Metrics(t)), "EtcdBackupBehind: etched_backup_stored_until_seconds")
}
