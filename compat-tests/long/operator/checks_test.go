// What clients were promised, and the three checks.

package operator

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etched.local/compat-tests/support/harness"
)

// timeline is the data of one cluster, as the operator means it. A restore, a rollback and a forced cluster each
// begin a new one. Each write has a key of its own. The mutex of the cluster guards the fields.
type timeline struct {
	// sent keys may be there, and acknowledged ones must be.
	sent         map[string]bool
	acknowledged []string
	// settled keys were seen at all members.
	settled []string
}

func emptyTimeline() *timeline { return &timeline{sent: map[string]bool{}} }

func (t *timeline) clone() *timeline {
	return &timeline{sent: maps.Clone(t.sent), acknowledged: slices.Clone(t.acknowledged)}
}

// fork returns the timeline of a copy that was made since the cluster has settled.
func (c *cluster) fork() *timeline {
	c.mu.Lock()
	defer c.mu.Unlock()
	return &timeline{sent: maps.Clone(c.timeline.sent), acknowledged: slices.Clone(c.timeline.settled)}
}

// write puts a new key. The same transaction reads the key that any member has acknowledged last. If that is missing,
// there are two sides.
func (c *cluster) write(ctx context.Context, m *machine, tl *timeline) error {
	c.mu.Lock()
	c.writes++
	key := fmt.Sprintf("%09d-at-%s", c.writes, m.Name)
	tl.sent[key] = true
	last := key
	if len(tl.acknowledged) > 0 {
		last = tl.acknowledged[len(tl.acknowledged)-1]
	}
	c.mu.Unlock()
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	response, err := pb.NewKVClient(m.conn).Txn(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{
		{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(key)}}},
		{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte(last)}}},
	}})
	if err != nil {
		return err
	}
	if response.Responses[1].GetResponseRange().Count == 0 {
		c.recordViolation("two sides", fmt.Errorf("%s acknowledges %s, but lacks %s", m.Name, key, last))
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	tl.acknowledged = append(tl.acknowledged, key)
	return nil
}

// recordViolation keeps the first finding of each kind.
func (c *cluster) recordViolation(kind string, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.violations[kind] == "" {
		c.violations[kind] = fmt.Sprint(kind, ": ", err)
		c.logf("%s", c.violations[kind])
	}
}

func (c *cluster) takeViolations() []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	defer clear(c.violations)
	return slices.Sorted(maps.Values(c.violations))
}

// read returns the version of each key, by a linearizable read. It leaves out the objects of the long run.
func (m *machine) read(ctx context.Context) (map[string]int64, error) {
	response, err := pb.NewKVClient(m.conn).Range(ctx, &pb.RangeRequest{Key: []byte("0"), RangeEnd: []byte{0}})
	versions := map[string]int64{}
	for _, kv := range response.GetKvs() {
		versions[string(kv.Key)] = kv.Version
	}
	return versions, err
}

// expect waits until the member serves. It must have each of these keys, written once. Returns all its keys.
func (c *cluster) expect(m *machine, keys []string) (versions map[string]int64) {
	c.mustRetry(m.Name+" does not serve", func(ctx context.Context) (err error) {
		versions, err = m.read(ctx)
		return err
	})
	for _, key := range keys {
		if versions[key] != 1 {
			must(fmt.Errorf("%s has the acknowledged write %s %d times", m.Name, key, versions[key]))
		}
	}
	return versions
}

// settle checks that all members serve the operator's timeline, take writes, and are the only members.
func (c *cluster) settle() {
	c.mu.Lock()
	acknowledged := slices.Clone(c.timeline.acknowledged)
	c.mu.Unlock()
	for _, m := range c.members {
		versions := c.expect(m, acknowledged)
		sent := c.fork().sent
		for key := range versions {
			if !sent[key] {
				must(fmt.Errorf("%s has the write %s of another timeline", m.Name, key))
			}
		}
		c.mustRetry(m.Name+" takes no write", func(ctx context.Context) error { return c.write(ctx, m, c.timeline) })
		m.volume.isVerified = true
	}
	c.mustRetry("the list of members", func(ctx context.Context) error {
		listed, err := c.listed(ctx)
		if err == nil && (len(listed) != len(c.members) || slices.ContainsFunc(listed, (*pb.Member).GetIsLearner)) {
			must(fmt.Errorf("%d voters are wanted, but the members are %v", len(c.members), listed))
		}
		return err
	})
	c.timeline.settled = acknowledged
}

// work lets clients write for a while. Members of etched need up to a second to learn of each other's progress.
func (c *cluster) work() {
	c.settle()
	time.Sleep(1500 * time.Millisecond)
	c.settle()
}

// checkLastCopy looks into the volume of a stopped member, if the operator has destroyed all others of its timeline.
// A cluster that is recovered from it must have the settled writes. Files that were set aside do not count.
func (c *cluster) checkLastCopy(m *machine) {
	hasCopy := func(other *machine) bool {
		return other != m && other.volume.isVerified && other.volume.timeline == m.volume.timeline
	}
	if c.flavour == etcd || c.flavour == held || !m.volume.isVerified || slices.ContainsFunc(c.members, hasCopy) {
		return
	}
	reader := c.newMachine()
	defer c.kill(reader)
	reader.volume.timeline = emptyTimeline()
	reader.configure([]*machine{reader}, "new", "last-copy")
	if err := attempt(func() {
		c.command(harness.Binary("etchedutl"), append([]string{"recover", m.volume.dir, "--apply"}, reader.settings().Identity()...)...)
		c.start(reader)
		c.expect(reader, m.volume.timeline.settled)
	}); err != nil {
		c.recordViolation("the last copy", fmt.Errorf("recovered from %s: %w", m.Name, err))
	}
}
