// Package kubesuites restarts the members of a control plane's store while Kubernetes' conformance tests run.
//
//	e2e.test --> kube-apiserver, controllers, fake nodes --> three members with TLS <-- nine restarts
//
// A test here fails only if a step of the procedure fails. run.py starts both tests, and compares the reports that
// Kubernetes' tests write.
package kubesuites

import (
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etched.local/compat-tests/kube"
	"etched.local/compat-tests/support/harness"
)

// A round restarts each member once, as described in docs/MIGRATING.md.
type round int

const (
	convert round = iota
	removeGates
	convertBack
	roundCount
)

const memberCount = 3

func TestControlPlaneSurvivesRollingRestartsOfEtcd(t *testing.T) {
	rehearse(t, func(r *rehearsal, _ round, s *harness.Server) {
		s.Stop(r)
		s.Restart(r)
	})
}

func TestControlPlaneSurvivesSwitchToEtchedAndBack(t *testing.T) {
	rehearse(t, func(r *rehearsal, current round, s *harness.Server) {
		settings := r.writeUnit(s)
		s.Stop(r)
		switch current {
		case convert:
			harness.RunTool(r, "etchedutl", "migrate", "--check", "--data-dir", s.DataDir, "--settings", settings)
			gates := "--feature-gates=HoldClusterVersion=true"
			if s == r.Members[0] {
				gates += ",AvoidLeadership=true"
			}
			s.Kind = harness.Etched
			s.RestartWith(r, gates)
		case removeGates:
			s.Restart(r)
		case convertBack:
			harness.RunTool(r, "etchedutl", "migrate", "--to", "etcd", "--data-dir", s.DataDir, "--in-place")
			s.Kind = harness.Etcd
			s.Restart(r)
		}
	})
}

type rehearsal struct {
	*kube.Case
	client *clientv3.Client
	// logs is the directory for the logs and the report, which outlive the test.
	logs string
}

// rehearse spreads the restarts evenly over Kubernetes' tests, so that some tests run on each mix of members.
func rehearse(t *testing.T, restart func(*rehearsal, round, *harness.Server)) {
	harness.Needs(t, "$KUBE_E2E_BIN", "$KUBE_E2E_LOGS", "$KUBECTL_BIN")
	r := startRehearsal(t)
	harness.RunTool(r, "etcdctl", against(r.Store, "snapshot", "save", filepath.Join(t.TempDir(), "before.db"))...)
	tests := startConformanceTests(t, r.AdminKubeconfig(t), r.logs)
	const steps = int(roundCount) * memberCount
	for step := range steps {
		current, s := round(step/memberCount), r.Members[step%memberCount]
		tests.awaitShare(t, step+1, steps+1)
		r.awaitSettled()
		if current == convert {
			r.moveLeaderFrom(s)
		}
		from, finished := s.Kind, tests.finished()
		r.saveLog(fmt.Sprintf("%s-before-step-%d", s.Name(), step+1), s.Log())
		restart(r, current, s)
		r.awaitSettled()
		r.ExpectEqualHashes()
		t.Logf("step %d: %s from %s to %s, during tests %d to %d", step+1, s.Name(), from, s.Kind, finished+1, tests.finished()+1)
	}
	// A few selected tests can be too short for all steps.
	if !tests.Alive() && os.Getenv("KUBE_E2E_FOCUS") == "" {
		t.Error("Kubernetes' tests ended before the last step")
	}
	tests.awaitExit(t)
	r.awaitSettled()
	r.ExpectEqualHashes()
}

func startRehearsal(t *testing.T) *rehearsal {
	authority := harness.NewAuthority(t)
	peer := authority.Sign(t, "peer")
	c := kube.StartCase(t, harness.Etcd, kube.Options{
		Members: memberCount, AllEndpoints: true, Secured: true, Managers: 1, Nodes: 3,
		StoreFlags: []string{"--peer-cert-file=" + peer.CertFile, "--peer-key-file=" + peer.KeyFile,
			"--peer-trusted-ca-file=" + authority.File, "--peer-client-cert-auth"},
		// With the default of five minutes, few mixes would compact, and one test would wait for up to ten minutes.
		Flags: []string{"--etcd-compaction-interval=1m"},
	})
	r := &rehearsal{Case: c, client: c.StoreClient(), logs: os.Getenv("KUBE_E2E_LOGS")}
	t.Cleanup(func() {
		r.saveLog("kube-apiserver", c.Apiserver().Log())
		r.saveLog("kube-controller-manager", c.Managers[0].Log())
		r.saveLog("kube-scheduler", c.Scheduler.Log())
		r.saveLog("nodes", strings.Join(c.Nodes.Problems(), "\n"))
		for _, s := range c.Members {
			r.saveLog(s.Name(), s.Log())
		}
	})
	return r
}

func (r *rehearsal) saveLog(name, text string) {
	r.Helper()
	require.NoError(r, os.WriteFile(filepath.Join(r.logs, name+".log"), []byte(text), 0o644))
}

// against adds the flags with which etcdctl and etchedutl reach a member.
func against(s *harness.Server, args ...string) []string {
	return append(append(args, "--endpoints="+s.URL(), "--command-timeout=20s"), s.Secured.Flags()...)
}

func (r *rehearsal) awaitSettled() {
	r.Helper()
	harness.RunTool(r, "etchedutl", against(r.Store, "status", "--wait")...)
}

// moveLeaderFrom makes a member a follower. It never chooses the first member, which gets AvoidLeadership.
func (r *rehearsal) moveLeaderFrom(s *harness.Server) {
	r.Helper()
	successor := r.Members[2]
	if s == successor {
		successor = r.Members[1]
	}
	if own := r.status(s); own.Leader == own.Header.MemberId {
		harness.RunTool(r, "etcdctl", against(s, "move-leader", strconv.FormatUint(r.status(successor).Header.MemberId, 16))...)
	}
}

func (r *rehearsal) status(s *harness.Server) *clientv3.StatusResponse {
	r.Helper()
	status, err := r.client.Status(r.Context(), s.URL())
	require.NoError(r, err)
	return status
}

// writeUnit writes a systemd unit with the command line of a running member, and returns its path.
func (r *rehearsal) writeUnit(s *harness.Server) string {
	r.Helper()
	command, err := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", s.Pid()))
	require.NoError(r, err)
	unit := "[Service]\nExecStart=" + strings.ReplaceAll(string(command), "\x00", " ") + "\n"
	path := filepath.Join(r.TempDir(), "etcd.service")
	require.NoError(r, os.WriteFile(path, []byte(unit), 0o600))
	return path
}
