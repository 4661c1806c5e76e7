package ctl

import (
	"context"
	"fmt"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"etched.local/compat-tests/support/harness"
)

// commandTimeout ends an etcdctl that waits for who does not answer.
const commandTimeout = time.Minute

// three is a cluster of three that etcdctl is run on. What it prints is kept under the step that was run.
type three struct {
	*testing.T
	kind harness.Kind
	*harness.Cluster
	// masks replaces what differs from one cluster to the next.
	masks []string
	steps []string
	said  map[string]string
}

// onBothClusters runs the body on three members of etcd and on three of etched, side by side, and compares what was
// printed. Lines come in any order: members are listed by ids that follow from their ports.
func onBothClusters(t *testing.T, body func(c *three)) {
	t.Helper()
	t.Parallel()
	var both [2]*three
	t.Run("clusters", func(t *testing.T) {
		for number, kind := range []harness.Kind{harness.Etcd, harness.Etched} {
			t.Run(string(kind), func(t *testing.T) {
				t.Parallel()
				c := &three{T: t, kind: kind, said: map[string]string{}}
				both[number] = c
				// The output says who leads, so a pause of two seconds must cause no election.
				c.Cluster = harness.StartCluster(t, []harness.Kind{kind, kind, kind}, harness.StableLeader)
				c.mask()
				body(c)
			})
		}
	})
	if t.Failed() {
		return
	}
	if !slices.Equal(both[0].steps, both[1].steps) {
		t.Fatalf("other steps: %q and %q", both[0].steps, both[1].steps)
	}
	for _, step := range both[0].steps {
		if etcd, etched := both[0].said[step], both[1].said[step]; etcd != etched {
			t.Errorf("DIFFERENCE at %s\n--- etcd\n%s\n--- etched\n%s", step, etcd, etched)
		}
	}
}

// client of one member.
func (c *three) client(number int) *clientv3.Client { return harness.ClientOf(c, c.Members[number]) }

func (c *three) soon() context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), harness.Deadline)
	c.Cleanup(cancel)
	return ctx
}

// status of one member, nil when it does not answer.
func (c *three) status(number int) *pb.StatusResponse {
	conn := c.Members[number].Dial(c.T)
	defer conn.Close()
	status, err := pb.NewMaintenanceClient(conn).Status(c.soon(), &pb.StatusRequest{}, grpc.WaitForReady(true))
	if err != nil {
		return nil
	}
	return status
}

// replace puts a name for something in all that is printed from now on.
func (c *three) replace(what any, name string) {
	c.masks = append(c.masks, fmt.Sprint(what), "<"+name+">")
}

func (c *three) replaceID(id uint64, name string) {
	c.replace(id, name+" decimal")
	c.replace(fmt.Sprintf("%x", id), name+" hex")
}

// mask names ids and addresses of all members.
func (c *three) mask() {
	c.Helper()
	for number, s := range c.Members {
		c.replace(s.Client, fmt.Sprint("client ", number))
		c.replace(s.Peer, fmt.Sprint("peer ", number))
		status := c.status(number)
		if status == nil {
			c.Fatalf("%s says nothing", s.Name())
		}
		c.replaceID(status.Header.MemberId, s.Name())
		if number == 0 {
			c.replaceID(status.Header.ClusterId, "cluster")
		}
	}
}

var (
	counters = regexp.MustCompile(`("?(raft_?term|raft_?index|raft_?applied_?index)"? ?: ?)\d+`)
	counted  = regexp.MustCompile(`(true|false)(,| │) \d+(,| │) \d+(,| │) \d+(,| │)`)
	initial  = regexp.MustCompile(`ETCD_INITIAL_CLUSTER="(.*)"`)
	// One id in sixteen has fewer digits than etcdctl leaves room for.
	padded = regexp.MustCompile(`(Member|cluster) +<`)
)

// normal is a text without what differs from one cluster to the next, lines in order.
func (c *three) normal(text string) string {
	text = strings.NewReplacer(c.masks...).Replace(text)
	text = regexp.MustCompile(`(?i)`+counters.String()).ReplaceAllString(Plain(text), "$1<count>")
	text = padded.ReplaceAllString(text, "$1 <")
	text = counted.ReplaceAllString(text, "$1$2 <term>$3 <index>$4 <applied>$5")
	text = initial.ReplaceAllStringFunc(text, func(line string) string {
		members := strings.Split(initial.FindStringSubmatch(line)[1], ",")
		slices.Sort(members)
		return fmt.Sprintf("ETCD_INITIAL_CLUSTER=%q", strings.Join(members, ","))
	})
	text = strings.NewReplacer("},{", "}\n{", "[{", "\n{", "}]", "}\n").Replace(text)
	lines := strings.Split(text, "\n")
	slices.Sort(lines)
	return strings.TrimSpace(strings.Join(lines, "\n"))
}

func execute(t *testing.T, program string, args ...string) (stdout, stderr string, code int) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), commandTimeout)
	defer cancel()
	return harness.Execute(t, toolCommand(ctx, program, args...))
}

// at is the addresses of these members.
func (c *three) at(numbers ...int) string {
	var addresses []string
	for _, number := range numbers {
		addresses = append(addresses, c.Members[number].Client)
	}
	return strings.Join(addresses, ",")
}

// run runs etcdctl with these members as its endpoints, keeps what it prints, and returns its standard output.
func (c *three) run(endpoints string, args ...string) string {
	c.Helper()
	stdout, stderr, code := execute(c.T, "etcdctl", append([]string{"--endpoints", endpoints}, args...)...)
	step := c.normal(fmt.Sprintf("%d: %s", len(c.steps), strings.Join(args, " ")))
	c.steps = append(c.steps, step)
	c.said[step] = fmt.Sprintf("%s\nstderr: %s\nexit code %d", c.normal(stdout), c.normal(stderr), code)
	return stdout
}

// lead makes a member the leader and waits until all know it and have applied the same entries.
func (c *three) lead(number int) {
	c.Helper()
	harness.Within(c.T, 20*time.Second, "another leader", func() bool {
		to := c.status(number)
		if to == nil || to.Leader == 0 {
			return false
		}
		for other := range c.Members {
			if s := c.status(other); s != nil && s.Header.MemberId == to.Leader && s.Leader != to.Header.MemberId {
				_, _ = c.client(other).MoveLeader(c.soon(), to.Header.MemberId)
			}
		}
		for other := range c.Members {
			if s := c.status(other); s == nil || s.Leader != to.Header.MemberId || s.RaftIndex != to.RaftIndex || s.RaftAppliedIndex < s.RaftIndex {
				return false
			}
		}
		return true
	})
}

// storage waits until all members say this version of their storage.
func (c *three) storage(version string) {
	c.Helper()
	harness.Within(c.T, 30*time.Second, "storage version "+version, func() bool {
		for number := range c.Members {
			if s := c.status(number); s == nil || s.StorageVersion != version {
				return false
			}
		}
		return true
	})
}

func TestEndpointsOfAClusterAreShownAlike(t *testing.T) {
	onBothClusters(t, func(c *three) {
		c.storage("3.7.0")
		if _, err := c.client(1).Put(c.soon(), "a", "1"); err != nil {
			c.Fatal(err)
		}
		c.lead(0)
		for _, format := range []string{"simple", "json", "fields", "table"} {
			for _, command := range []string{"health", "status", "hashkv"} {
				c.run(c.at(1), "endpoint", command, "--cluster", "-w", format)
				c.run(c.at(0, 1, 2), "endpoint", command, "-w", format)
			}
			c.run(c.at(2), "member", "list", "-w", format)
		}
		c.run(c.at(0, 1, 2), "alarm", "list")
		c.run(c.at(0, 1, 2), "defrag", "--cluster")
		c.run(c.at(0, 1, 2), "check", "perf", "--load", "nonsense")
		c.Members[2].Kill()
		short := []string{"--command-timeout", "3s"}
		c.run(c.at(0), append(short, "endpoint", "health", "--cluster")...)
		c.run(c.at(0), append(short, "endpoint", "status", "--cluster")...)
		c.run(c.at(0), append(short, "member", "list")...)
		c.Members[1].Kill()
		// The lease of leadership ends before the others are asked.
		harness.Within(c.T, 20*time.Second, "the end of the quorum", func() bool { s := c.status(0); return s != nil && s.Leader == 0 })
		c.run(c.at(0), append(short, "endpoint", "health")...)
		c.run(c.at(0), append(short, "member", "list", "--consistency", "s")...)
	})
}

func TestMembersAreChangedByCommandsAlike(t *testing.T) {
	onBothClusters(t, func(c *three) {
		c.storage("3.7.0")
		c.lead(0)
		all := c.at(0, 1, 2)
		next := c.Prepare(c.T, c.kind)
		c.replace(next.Client, "next client")
		c.replace(next.Peer, "next peer")
		named := regexp.MustCompile(`Member +([0-9a-f]+) added`)
		add := func(args ...string) string {
			c.Helper()
			id := ""
			harness.WithinSlowly(c.T, 20*time.Second, "five seconds in which all were connected", func() bool {
				stdout, _, _ := execute(c.T, "etcdctl", append([]string{"--endpoints", all, "member", "add"}, args...)...)
				found := named.FindStringSubmatch(stdout)
				if found == nil {
					return false
				}
				id = found[1]
				c.replace(id, "added "+fmt.Sprint(len(c.steps)))
				step := fmt.Sprint(len(c.steps), ": ", args[0], " is added")
				c.steps = append(c.steps, step)
				c.said[step] = c.normal(stdout)
				return true
			})
			return id
		}
		learner := add("learner", "--learner", "--peer-urls", next.PeerURL())
		second := time.Now().Unix()
		c.run(all, "member", "list")
		c.run(all, "member", "list", "-w", "table")
		// Ids are made of addresses and the second: within the same one it is the id that is refused.
		harness.Eventually(c.T, "the next second", func() bool { return time.Now().Unix() > second })
		c.run(all, "member", "add", "again", "--peer-urls", next.PeerURL())
		c.run(all, "member", "promote", learner)
		c.run(all, "member", "update", learner, "--peer-urls", "http://127.0.0.1:1")
		c.run(all, "member", "list")
		c.run(all, "member", "remove", learner)
		c.run(all, "member", "remove", learner)
		c.run(all, "member", "promote", "123")
		c.run(all, "member", "update", "123", "--peer-urls", "http://127.0.0.1:1")
		voter := fmt.Sprintf("%x", c.status(1).Header.MemberId)
		c.run(all, "member", "promote", voter)
		c.run(all, "member", "add", "nobody", "--peer-urls", "ftp://127.0.0.1:1")
		fourth := add("fourth", "--peer-urls", next.PeerURL())
		c.run(all, "member", "remove", fourth)
		for _, args := range []string{"add", "add a", "remove", "remove x", "promote", "update", "update 1", "list more"} {
			c.run(all, append([]string{"member"}, strings.Fields(args)...)...)
		}
	})
}

func TestTheLeaderIsMovedByCommandAlike(t *testing.T) {
	onBothClusters(t, func(c *three) {
		c.storage("3.7.0")
		c.lead(0)
		second := fmt.Sprintf("%x", c.status(1).Header.MemberId)
		c.run(c.at(1), "move-leader", second)
		c.run(c.at(0, 1, 2), "move-leader", "1234")
		c.run(c.at(0, 1, 2), "move-leader", second)
		c.lead(1)
		c.run(c.at(0, 1, 2), "move-leader", second)
		c.run(c.at(0, 1, 2), "endpoint", "status")
	})
}

func TestAClusterIsDowngradedByCommandsAlike(t *testing.T) {
	onBothClusters(t, func(c *three) {
		c.storage("3.7.0")
		c.lead(0)
		for _, format := range []string{"simple", "json", "fields"} {
			c.run(c.at(1), "downgrade", "validate", "3.6", "-w", format)
		}
		c.run(c.at(1), "downgrade", "validate", "3.5")
		c.run(c.at(1), "downgrade", "enable", "3.5")
		c.run(c.at(1), "downgrade", "cancel")
		c.run(c.at(2), "downgrade", "enable", "3.6")
		c.storage("3.6.0")
		c.lead(0)
		for _, format := range []string{"simple", "json", "fields", "table"} {
			c.run(c.at(1), "endpoint", "status", "--cluster", "-w", format)
		}
		c.run(c.at(1), "downgrade", "enable", "3.6")
		c.run(c.at(1), "downgrade", "cancel")
		c.storage("3.7.0")
		c.lead(0)
		c.run(c.at(1), "endpoint", "status", "--cluster")
	})
}

func TestAWholeClusterIsRestoredFromASnapshot(t *testing.T) {
	onBothClusters(t, func(c *three) {
		c.storage("3.7.0")
		for number := range 20 {
			if _, err := c.client(number%3).Put(c.soon(), fmt.Sprint("k", number), "v"); err != nil {
				c.Fatal(err)
			}
		}
		file := filepath.Join(c.TempDir(), "snapshot")
		c.replace(file, "file")
		c.run(c.at(1), "snapshot", "save", file)
		for _, s := range c.Members {
			s.Kill()
		}
		restored := harness.PrepareCluster(c.T, []harness.Kind{c.kind, c.kind, c.kind}, "--initial-cluster-token", "restored", harness.StableLeader)
		for _, s := range restored.Members {
			stdout, stderr, code := execute(c.T, string(c.kind)+"utl", "snapshot", "restore", file, "--data-dir", s.DataDir,
				"--name", s.Name(), "--initial-cluster", restored.Initial(), "--initial-advertise-peer-urls", s.PeerURL(),
				"--initial-cluster-token", "restored", "--bump-revision", "1000", "--mark-compacted")
			if code != 0 {
				c.Fatal(stdout, stderr)
			}
		}
		restored.Begin(c.T)
		c.Cluster = restored
		c.mask()
		c.storage("3.7.0")
		for number := range restored.Members {
			c.run(c.at(number), "get", "k", "--prefix", "-w", "fields")
			c.run(c.at(number), "member", "list")
		}
		c.run(c.at(0), "put", "after", "1")
		c.lead(0)
		c.run(c.at(0), "endpoint", "hashkv", "--cluster")
		c.run(c.at(0), "get", "k1", "--rev", "900")
	})
}
