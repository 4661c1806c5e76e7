package faults

// Three or five members with default timeouts and peer certificates. Each has a host and a volume of its own.

import (
	"context"
	"crypto/x509"
	"fmt"
	"net"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etched.local/compat-tests/support/disks"
	"etched.local/compat-tests/support/harness"
	"etched.local/compat-tests/support/process"
)

// stepDeadline bounds each step that must succeed, also on a busy machine.
const stepDeadline = 90 * time.Second

type member struct {
	*host
	process.Member
	id                 uint64
	metricsURL, volume string
	program            string
	// flags are added to those of the settings and the certificate.
	flags       []string
	certificate harness.Pair
	// disk is nil unless the row delays syncs.
	disk    *disks.Disk
	process *process.Process
	// stopped is when the last graceful stop has ended.
	stopped time.Time
	// log has the output of all starts.
	log process.Log
	// admin is the test's own client of this member.
	admin *clientv3.Client
}

type cluster struct {
	t         *testing.T
	row       row
	variant   variant
	lockstep  *barrier
	authority *harness.Authority
	// user is the account of the clients and the operator.
	user account
	// members are the target, and then the others.
	members []*member
	// target has the fault, and the clients with one endpoint. If it is a follower, the first of the others leads.
	target     *member
	others     []*member
	faultStart time.Time
	// stopStarving is set while the target is starved.
	stopStarving func()
}

func startCluster(t *testing.T, r row, v variant, lockstep *barrier) *cluster {
	c := &cluster{t: t, row: r, variant: v, lockstep: lockstep, authority: newAuthority(t)}
	for _, name := range r.memberNames() {
		c.members = append(c.members, c.newMember(name))
	}
	for _, m := range c.members {
		m.InitialCluster = process.InitialCluster(c.members...)
		m.flags = []string{"--listen-metrics-urls", m.metricsURL, "--peer-client-cert-auth", "--peer-trusted-ca-file", c.authority.File}
		if r.hasTLS {
			m.flags = append(m.flags, "--listen-client-urls", m.ClientURL+",https://"+m.tlsEndpoint(),
				"--cert-file", m.certificate.CertFile, "--key-file", m.certificate.KeyFile)
		}
		m.flags = slices.Concat(m.flags, v.flags, r.flags)
		m.start()
	}
	c.waitUntilAllServe()
	if r.hasPassword {
		c.enableAuthentication()
	}
	return c
}

func (c *cluster) newMember(name string) *member {
	m := &member{host: newHost(c.t), program: c.variant.program(), volume: c.t.TempDir()}
	m.Member = process.Member{Name: name, DataDir: filepath.Join(m.volume, "data"),
		ClientURL: "http://" + m.endpoint(), PeerURL: "https://" + m.address("peers") + ":2380"}
	m.metricsURL = "http://" + m.address("clients") + ":2381"
	m.issueCertificate(c.authority)
	if c.row.delaysSyncs {
		m.disk = disks.New()
	}
	require.NoError(c.t, syscall.Mount("tmpfs", m.volume, "tmpfs", 0, volumeSize))
	c.t.Cleanup(func() {
		m.process.Kill()
		require.NoError(c.t, syscall.Unmount(m.volume, syscall.MNT_DETACH))
		c.save(name+".log", m.log.String())
	})
	m.admin = c.connectAs(account{}, m.endpoint())
	return m
}

// Only the used part of a volume takes memory.
const volumeSize = "size=16g"

func (m *member) endpoint() string { return m.address("clients") + ":2379" }

const tlsPort = "2443"

func (m *member) tlsEndpoint() string { return m.address("clients") + ":" + tlsPort }

// issueCertificate gives the member a certificate for its next start.
func (m *member) issueCertificate(ca *harness.Authority) {
	m.certificate = ca.SignChanged(m.t, func(template *x509.Certificate) {
		template.IPAddresses = []net.IP{net.ParseIP(m.address("peers")), net.ParseIP(m.address("clients"))}
		template.DNSNames = []string{"localhost"}
	})
}

// start does not wait until the member serves. It leaves a running member alone.
func (m *member) start() {
	if m.process.Alive() {
		return
	}
	server := process.Server{Wrapper: inOwnSession(m.inside()...).Args, Program: m.program, Disk: m.disk, Output: &m.log}
	var err error
	m.process, err = server.Start(append(m.Flags(m.flags...),
		"--peer-cert-file", m.certificate.CertFile, "--peer-key-file", m.certificate.KeyFile))
	require.NoError(m.t, err)
}

func (m *member) stop() {
	require.True(m.t, m.process.Stop(stepDeadline), "%s does not exit on SIGTERM", m.Name)
	m.stopped = time.Now()
}

func (c *cluster) endpoints() (endpoints []string) {
	for _, m := range c.members {
		endpoints = append(endpoints, m.endpoint())
	}
	return endpoints
}

// retry repeats a call until it succeeds, or the deadline of a step has passed.
func retry(ctx context.Context, call func(ctx context.Context) error) error {
	stepCtx, cancel := context.WithTimeout(ctx, stepDeadline)
	defer cancel()
	for timeout := time.Second; ; timeout *= 2 {
		attempt, cancel := context.WithTimeout(stepCtx, timeout)
		err := call(attempt)
		cancel()
		if err == nil || !harness.Sleep(stepCtx, 100*time.Millisecond) {
			return err
		}
	}
}

func (c *cluster) must(description string, call func(ctx context.Context) error) {
	c.t.Helper()
	require.NoError(c.t, retry(c.t.Context(), call), description)
}

func (c *cluster) waitUntilAllServe() {
	for _, m := range c.members {
		c.must(m.Name+" serves", func(ctx context.Context) error {
			c.restartEtcdAfterPanic(m)
			require.True(c.t, m.process.Alive(), "%s has exited:\n%s", m.Name, m.log.Tail(5))
			response, err := m.admin.Get(ctx, pulseKey)
			if err == nil {
				m.id = response.Header.MemberId
			}
			return err
		})
	}
}

// restartEtcdAfterPanic does what an init system would do. etcd 3.7.5 can panic if a user renews a lease at a member that
// is installing a snapshot.
func (c *cluster) restartEtcdAfterPanic(m *member) {
	if c.variant.kind == harness.Etcd && !m.process.Alive() && strings.Contains(m.log.Tail(40), "panic: runtime error") {
		c.t.Logf("etcd's %s has panicked:\n%s", m.Name, m.log.Tail(40))
		m.start()
	}
}

func (c *cluster) leader() (index int) {
	c.must("a member leads", func(ctx context.Context) error {
		status, err := c.members[0].admin.Status(ctx, c.members[0].endpoint())
		if err != nil {
			return err
		}
		if index = slices.IndexFunc(c.members, func(m *member) bool { return m.id == status.Leader }); index < 0 {
			return fmt.Errorf("the leader is %x", status.Leader)
		}
		return nil
	})
	return index
}

func (c *cluster) chooseTarget(isLeader bool) {
	from, to := c.leader(), 1
	if isLeader {
		to = 0
	}
	c.members[from], c.members[to] = c.members[to], c.members[from]
	c.target, c.others = c.members[0], c.members[1:]
}

// waitUntil returns when the fault is so old, and the other variants have come as far.
func (c *cluster) waitUntil(age time.Duration) {
	time.Sleep(time.Until(c.faultStart.Add(age)))
	c.lockstep.wait()
}

// violation reports a broken promise. Those of etcd and of an earlier release fail no test.
func (c *cluster) violation(format string, values ...any) {
	c.t.Helper()
	if c.variant.kind == harness.Etcd || c.variant.name == earlierRelease.name {
		c.t.Logf(format, values...)
	} else {
		c.t.Errorf(format, values...)
	}
}

func (c *cluster) save(name, text string) {
	save(c.t, filepath.Join(c.row.name, c.variant.name, name), text)
}
