package faults

// What each fault must show to an operator.

import (
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"etched.local/compat-tests/support/harness"
)

// cure is how the advice ends a fault. Its text is that of the table.
type cure string

const (
	byCommand cure = "the command"
	// byRestart closes streams that etcd's clients keep in that row. So the fault comes again after the clients have ended.
	byRestart  cure = "the command, in a second play"
	byWaiting  cure = "the member itself"
	byOperator cure = "the test, which removes the named cause"
	// tooBrief may end within one observation of `status`, so it need not be named, and no advice is run.
	tooBrief cure = "it ends within seconds"
)

// unready matches the probes of a member that runs, but does not serve.
const unready = "^200 (503|-) (503|-)$"

type symptoms struct {
	// findings has the ids that are right for this fault.
	findings []string
	// faulty returns the members that a finding may name. Nil stands for the affected members.
	faulty func(c *cluster) []*member
	// probes matches the results of /livez, /readyz and /health at a faulty member, and alert is one that it must cause.
	// Both are empty where timing decides.
	probes, alert string
	// losesQuorum is whether the probes of the other members must fail too.
	losesQuorum bool
	cure        cure
	// cause is a part of the advice.
	cause string
	// remedy replaces a heal that does more than the advice says.
	remedy func(c *cluster)
}

func symptomsOfRow(t *testing.T, r row) symptoms {
	const absent, notServing = "^- - -$", "EtcdMemberNotServing"
	ids := strings.Fields
	down := symptoms{findings: ids("member-down"), probes: absent, alert: "EtcdMemberDown", cure: byCommand}
	isolated := symptoms{findings: ids("member-cut-off"), probes: unready, alert: notServing, cure: byOperator, cause: "firewall"}
	fault := strings.TrimPrefix(strings.TrimPrefix(r.name, follower+"-"), leader+"-")
	// A fault must show the same symptoms in every setup, at each affected member.
	switch strings.TrimPrefix(fault, r.label+"-") {
	case "stopped", "killed":
		return down
	case "no-quorum":
		down.faulty, down.losesQuorum = func(c *cluster) []*member { return c.others }, true
		return down
	case "frozen":
		return symptoms{findings: ids("member-hangs"), probes: absent, alert: down.alert, cure: byRestart}
	case "starved":
		return symptoms{findings: ids("member-slow"), alert: "EtcdMemberStarved", cure: byOperator, cause: "CPU"}
	case "cut-off", "cannot-receive", "cannot-send", "restart-firewall":
		return isolated
	case "cut-from-one":
		return symptoms{findings: ids("member-cut-off link-broken"), alert: "EtcdLinkBroken", cure: byOperator, cause: "firewall",
			faulty: func(c *cluster) []*member { return c.members[:2] }}
	case "packet-loss":
		return symptoms{findings: ids("link-slow"), alert: "EtcdPacketLoss", cure: byOperator, cause: "lost packets"}
	case "slow-disk":
		return symptoms{findings: ids("disk-slow"), alert: "EtcdSlowDisk", cure: byOperator, cause: "disk"}
	case "hanging-disk":
		return symptoms{findings: ids("disk-hangs"), probes: unready, alert: notServing, cure: byOperator, cause: "volume"}
	case "full-disk":
		return symptoms{findings: ids("disk-full disk-low alarm-nospace"), alert: "EtcdDiskFull", cure: byOperator,
			cause: "enlarge", remedy: onlyGrowVolume}
	case "restart-wrong-certificate":
		isolated.findings, isolated.cause, isolated.remedy = ids("peer-certificate"), "peer certificate", replaceCertificateFiles
		return isolated
	case "restart-long-log", "restart-snapshot":
		return symptoms{findings: ids("member-catching-up client-port-silent client-port-unreachable"), probes: unready, alert: notServing, cure: byWaiting}
	case "repair":
		return symptoms{findings: ids("member-repairing member-catching-up client-port-silent client-port-unreachable"), probes: unready, alert: notServing, cure: byWaiting}
	case "restarted", "snapshot-while-running":
		return symptoms{findings: ids("member-down member-cut-off member-catching-up client-port-silent client-port-unreachable"), cure: tooBrief}
	case "all-start-apart":
		return symptoms{findings: ids("member-down member-cut-off member-catching-up client-port-silent client-port-unreachable"), cure: tooBrief,
			faulty: func(c *cluster) []*member { return c.others[1:] }}
	}
	t.Fatalf("the row %s has no symptoms", r.name)
	return symptoms{}
}

// isPersistent is whether the fault stays until somebody acts.
func (s symptoms) isPersistent() bool { return s.cure != byWaiting && s.cure != tooBrief }

// matches is whether a finding is true of the fault at these members.
func (s symptoms) matches(f finding, faulty []string) bool {
	if f.Member == "" {
		return s.losesQuorum && f.ID == "no-quorum"
	}
	return slices.Contains(s.findings, f.ID) && slices.Contains(faulty, f.Member)
}

// isDetectedBy is whether the matching findings of a report name all faulty members.
func (s symptoms) isDetectedBy(r statusReport, faulty []string) bool {
	return !slices.ContainsFunc(faulty, func(name string) bool {
		return !slices.ContainsFunc(r.Findings, func(f finding) bool { return s.matches(f, faulty) && (f.Member == name || f.Peer == name) })
	})
}

// newAuthority issues certificates whose expiry is no finding.
func newAuthority(t *testing.T) *harness.Authority {
	return harness.NewAuthorityFor(t, 365*24*time.Hour)
}

func onlyGrowVolume(c *cluster) {
	require.NoError(c.t, syscall.Mount("", c.target.volume, "", syscall.MS_REMOUNT, volumeSize))
}

func replaceCertificateFiles(c *cluster) {
	inUse := c.target.certificate
	c.target.issueCertificate(c.authority)
	require.NoError(c.t, os.Rename(c.target.certificate.KeyFile, inUse.KeyFile))
	require.NoError(c.t, os.Rename(c.target.certificate.CertFile, inUse.CertFile))
	c.target.certificate = inUse
}
