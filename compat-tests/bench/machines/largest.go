// The benchmark of the largest store.

package main

import (
	"errors"
	"fmt"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// largestBytes is the size of all pods at scale 1. The history has the same size.
const largestBytes = 15e9

var largePods = workload{bytesMin: 10_000, bytesMax: 100_000, pageKeys: 500, updateRate: 100, smallRate: 1000}

var memoryLimit = []string{"GOMEMLIMIT=2GiB"}

func largest(r *run) error {
	return errors.Join(
		r.optional("one member", func() error { return oneMember(r) })(),
		r.optional("three members", func() error { return threeMembers(r) })(),
	)
}

func oneMember(r *run) (err error) {
	w := largePods.withBytes(r.scale * largestBytes)
	m, err := r.newMember("single")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, m.remove()) }()
	m.env = memoryLimit
	return runSteps(
		m.start,
		m.timed("fill", func() error { return errors.Join(m.fill(w, w.pods), m.fill(w, w.pods)) }),
		m.recordFileSize,
		syncAll,
		m.underLoad(w, "before the kill, without syncs", r.wait(r.period/4)),
		m.timed("start after a kill", func() error { m.kill(); return m.start() }),
		m.underLoad(w, "only writes", r.wait(r.period/2)),
		m.underLoad(w, "list", func() error { return m.list(w) }),
		m.underLoad(w, "snapshot", m.snapshot),
		m.underLoad(w, "first compaction", m.compact),
		m.underLoad(w, "after the compaction", r.wait(r.period)),
		m.underLoad(w, "next compaction", m.compact),
		r.optional("start with a cold cache", m.reboot, m.timed("start with a cold cache", m.start)),
	)
}

// threeMembers has as many pods as the disk allows. It leaves space for the updates, and for a received snapshot.
func threeMembers(r *run) (err error) {
	bytes := min(r.scale*largestBytes, (r.available-logBytes)/6)
	w, members := largePods.withBytes(bytes), make([]*member, 4)
	r.record("pods on each of three members, GB", bytes/1e9)
	for index := range members {
		m, failure := r.newMember(fmt.Sprint("member-", index))
		if failure != nil {
			return failure
		}
		defer func() { err = errors.Join(err, m.remove()) }()
		members[index], m.env = m, memoryLimit
	}
	cluster, spare := members[:3], members[3]
	spare.isFilling = false
	start := func() error {
		for _, m := range cluster {
			if err := m.launch("new", cluster...); err != nil {
				return err
			}
		}
		return runSteps(cluster[0].connect, cluster[1].connect, cluster[2].connect)
	}
	catchUp := func() error {
		return runSteps(r.withRetries(cluster[0].putSmall), r.withRetries(cluster[1].putSmall), r.withRetries(cluster[2].putSmall))
	}
	kill := func() error {
		for _, m := range cluster {
			m.kill()
		}
		return nil
	}
	fill := cluster[0].timed("fill of three members", func() error { return cluster[0].fill(w, w.pods) })
	if err := runSteps(start, fill, catchUp, syncAll, kill, start, catchUp); err != nil {
		return err
	}
	for index, m := range cluster {
		status, err := m.status()
		if err != nil {
			return err
		}
		if id := status.Header.MemberId; id != status.Leader {
			others := slices.Concat(cluster[:index], cluster[index+1:])
			replacement := others[0].underLoad(w, "replacement of a follower", func() error { return replace(m, id, spare, others) })
			return runSteps(replacement, func() error { return spare.list(w) })
		}
	}
	return errors.New("the cluster has no follower")
}

// replace ends when the spare member is a voter.
func replace(old *member, id uint64, spare *member, others []*member) error {
	cluster, ctx := pb.NewClusterClient(others[0].bulk), old.ctx
	var added *pb.MemberAddResponse
	return runSteps(
		func() error { old.kill(); return nil },
		old.withRetries(func() error {
			_, err := cluster.MemberRemove(ctx, &pb.MemberRemoveRequest{ID: id})
			return err
		}),
		old.withRetries(func() (err error) {
			added, err = cluster.MemberAdd(ctx, &pb.MemberAddRequest{PeerURLs: []string{spare.PeerURL}, IsLearner: true})
			return err
		}),
		// The new member may ask either of the others, so both must have applied the change.
		old.withRetries(others[1].putSmall),
		func() error { return spare.launch("existing", append(others, spare)...) },
		spare.connect,
		old.withRetries(func() error {
			_, err := cluster.MemberPromote(ctx, &pb.MemberPromoteRequest{ID: added.Member.ID})
			return err
		}),
		old.withRetries(spare.putSmall),
	)
}

// withRetries is for a change that the cluster refuses until its members have been connected for a while, or have
// caught up.
func (r *run) withRetries(call func() error) func() error {
	return func() error {
		for start := time.Now(); ; {
			if err := call(); err == nil || time.Since(start) > 5*time.Minute || r.wait(200*time.Millisecond)() != nil {
				return err
			}
		}
	}
}
