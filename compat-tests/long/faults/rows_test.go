package faults

// The faults.

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etched.local/compat-tests/support/disks"
	"etched.local/compat-tests/support/harness"
)

// row is a fault at the target of a cluster.
type row struct {
	name     string
	atLeader bool
	setup
	// flags are for all members.
	flags       []string
	delaysSyncs bool
	// isUnmaskable is whether no server could hide the fault: the member runs no code, or there is no quorum. Such a row
	// is only compared with etcd.
	isUnmaskable bool
	// prepare runs before the clients start, and may be nil.
	prepare      func(c *cluster)
	inject, heal func(c *cluster)
	// confirm fails if the fault was not the intended one, and may be nil.
	confirm func(c *cluster)
}

func rows() (result []row) {
	for _, fault := range slices.Concat(processFaults(), networkFaults(), diskFaults(), returnFaults()) {
		result = append(result, fault.at(follower), fault.at(leader))
	}
	result = append(result,
		row{name: "no-quorum", atLeader: true, isUnmaskable: true, inject: func(c *cluster) { kill(c.others...) }, heal: startAll},
		row{name: "all-start-apart", atLeader: true, isUnmaskable: true, inject: startApart, heal: noHeal})
	return append(result, setupRows()...)
}

// The roles that a target can have when its fault begins.
const follower, leader = "follower", "leader"

func (r row) at(role string) row {
	r.name, r.atLeader = role+"-"+r.name, role == leader
	return r
}

// These faults are also played in other setups.
var (
	cutOff                = row{name: "cut-off", inject: disconnect, heal: reconnect}
	restartBehindFirewall = row{name: "restart-firewall", inject: restartAfter(disconnect), heal: reconnect}
)

func processFaults() []row {
	signal := func(s syscall.Signal) func(*cluster) { return func(c *cluster) { c.target.process.Signal(s) } }
	return []row{
		{name: "stopped", inject: func(c *cluster) { c.target.stop() }, heal: startAfterMaintenance},
		{name: "restarted", inject: func(c *cluster) { c.target.stop(); c.target.start() }, heal: noHeal},
		{name: "killed", inject: func(c *cluster) { kill(c.target) }, heal: startAll},
		{name: "frozen", isUnmaskable: true, inject: signal(syscall.SIGSTOP), heal: signal(syscall.SIGCONT)},
		{name: "starved", inject: starve, heal: func(c *cluster) { c.stopStarving() }},
	}
}

// What happens to packets, in the language of nftables.
const (
	pass, drop = "accept", "drop"
	refuse     = "ip protocol tcp tcp flags & rst == 0 reject with tcp reset"
	// Bare acknowledgements pass, or TCP would stop in the other direction too.
	dropData = "ip length > 80 drop"
	dropSome = "numgen random mod 100 < 10 drop"
)

func networkFaults() []row {
	links := func(in, out string) func(*cluster) { return func(c *cluster) { c.filterLinks(in, out) } }
	dropFromOne := func(c *cluster) {
		c.target.filter(matchSenders(c.others[0]) + drop)
		c.others[0].filter(matchSenders(c.target) + drop)
	}
	return []row{
		cutOff,
		{name: "cut-from-one", inject: dropFromOne, heal: reconnect},
		{name: "cannot-receive", inject: links(dropData, pass), heal: reconnect},
		{name: "cannot-send", inject: links(pass, dropData), heal: reconnect},
		{name: "packet-loss", inject: links(dropSome, dropSome), heal: reconnect},
	}
}

func diskFaults() []row {
	syncs := func(mode disks.Syncs) func(*cluster) { return func(c *cluster) { c.target.disk.Set(mode) } }
	return []row{
		{name: "slow-disk", delaysSyncs: true, inject: syncs(disks.Syncs{Delay: 300 * time.Millisecond}), heal: syncs(disks.Syncs{})},
		{name: "hanging-disk", delaysSyncs: true, inject: syncs(disks.Syncs{Hung: true}), heal: syncs(disks.Syncs{})},
		{name: "full-disk", inject: fillVolume, heal: growVolume},
	}
}

var shortLog = []string{"--snapshot-count=50", "--snapshot-catchup-entries=200"}

// returnFaults are those of a member that has been away.
func returnFaults() []row {
	unthrottle := func(c *cluster) { c.target.unthrottle() }
	restartBehind := restartAfter(func(c *cluster) { writeBulk(c); c.target.throttle() })
	return []row{
		{name: "restart-long-log", inject: restartBehind, heal: unthrottle, confirm: func(c *cluster) { c.expectInLog(receivedSnapshot, false) }},
		{name: "restart-snapshot", flags: shortLog, inject: restartBehind, heal: unthrottle, confirm: hasSnapshot},
		restartBehindFirewall,
		{name: "restart-wrong-certificate", inject: restartAfter(func(c *cluster) { c.target.issueCertificate(newAuthority(c.t)) }),
			heal: func(c *cluster) { c.target.stop(); c.target.issueCertificate(c.authority); c.target.start() }},
		{name: "snapshot-while-running", flags: shortLog, inject: fallBehind, heal: noHeal, confirm: hasSnapshot},
		{name: "repair", prepare: writeBulk, inject: restartAfter(damageStore), heal: endRepair,
			confirm: func(c *cluster) { c.expectInLog("repairs itself", c.variant.kind == harness.Etched) }},
	}
}

const receivedSnapshot = "received and saved database snapshot"

func hasSnapshot(c *cluster) { c.expectInLog(receivedSnapshot, true) }

// noHeal heals a fault that ends by itself.
func noHeal(*cluster) {}

func kill(members ...*member) {
	for _, m := range members {
		m.process.Kill()
	}
}

func startAll(c *cluster) {
	for _, m := range c.members {
		m.start()
	}
}

// startAfterMaintenance counts from the exit, because etcd serves its open connections for seven seconds after SIGTERM.
func startAfterMaintenance(c *cluster) {
	time.Sleep(time.Until(c.target.stopped.Add(faultDuration)))
	c.target.start()
}

func startApart(c *cluster) {
	kill(c.members...)
	for i, m := range c.members {
		c.waitUntil(time.Duration(1+3*i) * time.Second)
		m.start()
	}
}

// starvedMembers counts the calls of starve.
var starvedMembers atomic.Int64

// starve lets the target run for 20 ms in every 400. The variants take turns, or they would share these 20 ms.
func starve(c *cluster) {
	const period, turns = 400 * time.Millisecond, 4
	offset := time.Duration(starvedMembers.Add(1)%turns) * period / turns
	ctx, cancel := context.WithCancel(c.t.Context())
	c.stopStarving = cancel
	starved := c.target.process
	go func() {
		for harness.Sleep(ctx, 20*time.Millisecond) {
			starved.Signal(syscall.SIGSTOP)
			harness.Sleep(ctx, period-(time.Duration(time.Now().UnixNano())+offset)%period)
			starved.Signal(syscall.SIGCONT)
		}
	}()
}

// matchSenders matches the packets that these members send to their peers.
func matchSenders(members ...*member) string {
	var addresses []string
	for _, m := range members {
		addresses = append(addresses, m.address("peers"))
	}
	return "ip saddr { " + strings.Join(addresses, ", ") + " } "
}

// filterLinks sets what happens to packets from the others to the affected members, and to those in the opposite direction.
func (c *cluster) filterLinks(in, out string) {
	for _, m := range c.affected() {
		m.filter(matchSenders(c.unaffected()...) + in)
	}
	for _, m := range c.unaffected() {
		m.filter(matchSenders(c.affected()...) + out)
	}
}

func disconnect(c *cluster) { c.filterLinks(drop, drop) }

func reconnect(c *cluster) { c.filterLinks(pass, pass) }

// fillVolume shrinks the volume to what is used, and writes so much that the store has to grow.
func fillVolume(c *cluster) {
	c.must("the volume shrinks", func(context.Context) error {
		var stat syscall.Statfs_t
		if err := syscall.Statfs(c.target.volume, &stat); err != nil {
			return err
		}
		return syscall.Mount("", c.target.volume, "", syscall.MS_REMOUNT, fmt.Sprint("nr_blocks=", stat.Blocks-stat.Bfree))
	})
	writeBulk(c)
}

func growVolume(c *cluster) {
	require.NoError(c.t, syscall.Mount("", c.target.volume, "", syscall.MS_REMOUNT, volumeSize))
	c.target.start()
	c.must("the alarms end", func(ctx context.Context) error {
		_, err := c.others[0].admin.AlarmDisarm(ctx, &clientv3.AlarmMember{})
		return err
	})
}

// downtime is shorter than a lease, so that the return decides whether the lease is lost.
const downtime = 3 * time.Second

// restartAfter kills the affected members, because the servers need different times for a graceful stop.
func restartAfter(change func(c *cluster)) func(c *cluster) {
	return func(c *cluster) {
		kill(c.affected()...)
		change(c)
		c.waitUntil(downtime)
		startAll(c)
	}
}

// fallBehind opens both directions at once. A connection that is attempted between two steps would wait for a second.
func fallBehind(c *cluster) {
	c.target.filterBothWays("iifname peers "+refuse, "oifname peers "+refuse)
	writeBulk(c)
	c.waitUntil(downtime)
	c.target.filter(pass)
}

// writeBulk writes 400 entries with 4 MB, which take eight seconds on a throttled link.
func writeBulk(c *cluster) {
	failures := make([]error, 100)
	var writers sync.WaitGroup
	for writer := range failures {
		writers.Go(func() {
			value := make([]byte, 10_000)
			for n := 0; n < 4 && failures[writer] == nil; n++ {
				_, _ = rand.Read(value)
				failures[writer] = retry(c.t.Context(), func(ctx context.Context) error {
					_, err := c.members[1].admin.Put(ctx, fmt.Sprint("bulk/", writer, "/", n), string(value))
					return ignoreError(err, rpctypes.ErrNoSpace)
				})
			}
		})
	}
	writers.Wait()
	require.NoError(c.t, cmp.Or(failures...))
}

func damageStore(c *cluster) {
	c.target.throttle()
	require.NoError(c.t, os.Truncate(filepath.Join(c.target.DataDir, "member", "snap", "db"), 5000))
}

// endRepair replaces a member of etcd, which cannot repair itself.
func endRepair(c *cluster) {
	m, admin := c.target, c.others[0].admin
	m.unthrottle()
	if c.variant.kind == harness.Etched {
		return
	}
	kill(m)
	c.must("the member is removed", func(ctx context.Context) error {
		_, err := admin.MemberRemove(ctx, m.id)
		return ignoreError(err, rpctypes.ErrMemberNotFound)
	})
	c.must("the member is added", func(ctx context.Context) error {
		_, err := admin.MemberAdd(ctx, []string{m.PeerURL})
		return ignoreError(err, rpctypes.ErrPeerURLExist)
	})
	c.must("both others know the member", func(ctx context.Context) error {
		_, err := c.others[1].admin.MemberList(ctx)
		return err
	})
	require.NoError(c.t, os.RemoveAll(m.DataDir))
	m.State = "existing"
	m.start()
}

func ignoreError(err, expected error) error {
	if errors.Is(err, expected) {
		return nil
	}
	return err
}

func (c *cluster) expectInLog(text string, expected bool) {
	if strings.Contains(c.target.log.String(), text) != expected {
		c.t.Errorf("whether %s has logged %q should be %v", c.target.Name, text, expected)
	}
}
