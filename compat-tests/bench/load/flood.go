package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strconv"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	// The quiet client does a Put and a Get so many times a second, and has at most so many of them under way.
	quietRate    = 50
	quietClients = 64
	// It also holds so many leases of so many seconds.
	quietLeases = 20
	quietTTL    = 5
	// The flood comes over so many connections.
	floodConnections = 2
	// A flood is measured after it has run for so long.
	floodWarmUp = time.Second
	// Lists and compares read so many keys with values of this size: 40 MB.
	bulkPrefix     = "bulk/"
	bulkKeys       = 4000
	bulkValueBytes = 10_000
	bulkBatch      = 100
	// A flood compacts so often, because its writes would otherwise fill the store.
	floodCompactEvery = 2 * time.Second
)

// floodKinds has the requests that each flood keeps under way.
var floodKinds = map[string]int{"small": 2000, "large": 200, "lists": 20, "compares": 200}

// runQuiet measures a quiet client: alone, and while another process floods the same member.
func runQuiet(ctx context.Context, b *bench) error {
	conn := b.conns[0]
	if err := b.fillBulk(ctx); err != nil {
		return err
	}
	before, err := conn.Status(ctx, b.endpoints[0])
	if err != nil {
		return err
	}
	lostLeases, err := holdLeases(ctx, conn)
	if err != nil {
		return err
	}
	quiet := workload{clients: quietClients, rate: quietRate, seconds: min(b.seconds, 2),
		request: func(ctx context.Context, _ int, n int64, _ time.Time) error {
			if _, err := conn.Put(ctx, "quiet", strconv.FormatInt(n, 10)); err != nil {
				return err
			}
			return readOne(ctx, conn, "quiet")
		}}
	if err := b.measured(ctx, "alone", quiet); err != nil {
		return err
	}
	endFlood, err := b.startFlood(ctx)
	if err != nil {
		return err
	}
	quiet.seconds = b.seconds
	if err := errors.Join(b.measured(ctx, "quiet", quiet), endFlood()); err != nil {
		return err
	}
	for _, pid := range b.pids {
		peak, err := memoryOf(pid, "VmHWM")
		if err != nil {
			return err
		}
		b.report.Values["peak bytes of a member"] = max(b.report.Values["peak bytes of a member"], peak)
	}
	after, err := conn.Status(ctx, b.endpoints[0])
	if err != nil {
		return err
	}
	b.report.Values["elections"] = float64(after.RaftTerm - before.RaftTerm)
	b.report.Values["lost leases"], err = lostLeases()
	return err
}

// fillBulk writes the keys for lists and compares, unless they are there.
func (b *bench) fillBulk(ctx context.Context) error {
	existing, err := b.conns[0].Get(ctx, bulkPrefix, clientv3.WithPrefix(), clientv3.WithCountOnly())
	if err != nil || existing.Count == bulkKeys {
		return err
	}
	values := b.values()
	for first := 0; first < bulkKeys; first += bulkBatch {
		var puts []clientv3.Op
		for n := first; n < first+bulkBatch; n++ {
			puts = append(puts, clientv3.OpPut(fmt.Sprintf("%s%05d", bulkPrefix, n), string(values.next(0, bulkValueBytes))))
		}
		if _, err := b.conns[0].Txn(ctx).Then(puts...).Commit(); err != nil {
			return err
		}
	}
	return nil
}

// holdLeases keeps leases alive. The result counts those that have ended.
func holdLeases(ctx context.Context, conn *clientv3.Client) (func() (float64, error), error) {
	var leases []clientv3.LeaseID
	for range quietLeases {
		lease, err := conn.Grant(ctx, quietTTL)
		if err != nil {
			return nil, err
		}
		renewals, err := conn.KeepAlive(ctx, lease.ID)
		if err != nil {
			return nil, err
		}
		go func() {
			for range renewals {
			}
		}()
		leases = append(leases, lease.ID)
	}
	return func() (lost float64, _ error) {
		for _, lease := range leases {
			ttl, err := conn.TimeToLive(ctx, lease)
			if err != nil {
				return 0, err
			}
			if ttl.TTL < 0 {
				lost++
			}
		}
		return lost, nil
	}, nil
}

// startFlood starts the other process, and waits until its flood runs. The result ends it, and adds its
// parts to the report.
func (b *bench) startFlood(ctx context.Context) (func() error, error) {
	flood := exec.CommandContext(ctx, "/proc/self/exe", "flood", "-losses", "-endpoint="+b.endpoints[0], "-flood="+b.flood,
		fmt.Sprint("-conns=", floodConnections), fmt.Sprint("-watchers=", b.watchers), fmt.Sprint("-deadline=", b.deadline))
	flood.Stderr = os.Stderr
	input, inputErr := flood.StdinPipe()
	output, outputErr := flood.StdoutPipe()
	if err := errors.Join(inputErr, outputErr); err != nil {
		return nil, err
	}
	if err := flood.Start(); err != nil {
		return nil, err
	}
	lines := bufio.NewReader(output)
	if _, err := lines.ReadString('\n'); err != nil {
		return nil, errors.Join(errors.New("the flood did not begin"), flood.Wait())
	}
	return func() error {
		var floodReport report
		err := errors.Join(input.Close(), json.NewDecoder(lines).Decode(&floodReport), flood.Wait())
		b.report.Parts = append(b.report.Parts, floodReport.Parts...)
		return err
	}, nil
}

// runFlood floods a member until its input ends. It prints an empty line when its measurement begins. There is a
// part for each kind of flood.
func runFlood(ctx context.Context, b *bench) error {
	if floodKinds[b.flood] == 0 && b.flood != "all" {
		return fmt.Errorf("%q is no flood", b.flood)
	}
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	if err := b.watchQuietKeys(ctx); err != nil {
		return err
	}
	go b.compactOften(ctx)
	var mu sync.Mutex
	outcomes := map[string]*outcome{}
	for kind, clients := range floodKinds {
		if b.flood != kind && b.flood != "all" {
			continue
		}
		outcomes[kind] = &outcome{}
		request := b.floodRequest(kind)
		for worker := range clients {
			go func() {
				for n := int64(worker); ctx.Err() == nil; n += int64(clients) {
					start := time.Now()
					err := request(ctx, b.conn(worker), n)
					mu.Lock()
					outcomes[kind].add(time.Since(start), err)
					mu.Unlock()
				}
			}()
		}
	}
	time.Sleep(floodWarmUp)
	mu.Lock()
	for _, o := range outcomes {
		o.operations, o.latency = 0, histogram{}
	}
	mu.Unlock()
	fmt.Println()
	start := time.Now()
	_, err := io.Copy(io.Discard, os.Stdin)
	// Requests that are under way now count for nothing.
	mu.Lock()
	defer mu.Unlock()
	for kind, o := range outcomes {
		o.took = time.Since(start)
		err = errors.Join(err, b.measure(kind, func() *outcome { return o }))
	}
	return err
}

func (o *outcome) add(took time.Duration, err error) {
	if err != nil {
		o.failed(err)
		return
	}
	o.operations++
	o.latency.add(took)
}

// floodRequest is the n-th request of a flood.
func (b *bench) floodRequest(kind string) func(context.Context, *clientv3.Client, int64) error {
	put := func(bytes int, keys int64) func(context.Context, *clientv3.Client, int64) error {
		value := string(b.values().next(0, bytes))
		return func(ctx context.Context, conn *clientv3.Client, n int64) error {
			_, err := conn.Put(ctx, fmt.Sprintf("%s/%d", kind, n%keys), value)
			return err
		}
	}
	end := clientv3.GetPrefixRangeEnd(bulkPrefix)
	switch kind {
	case "small":
		return put(256, 10_000)
	case "large":
		return put(256<<10, 100)
	case "lists":
		return func(ctx context.Context, conn *clientv3.Client, _ int64) error {
			got, err := countKeys(ctx, conn, &pb.RangeRequest{Key: []byte(bulkPrefix), RangeEnd: []byte(end)})
			if err == nil && got != bulkKeys {
				return fmt.Errorf("%d keys of %d", got, bulkKeys)
			}
			return err
		}
	}
	return func(ctx context.Context, conn *clientv3.Client, _ int64) error {
		compare := clientv3.Compare(clientv3.Value(bulkPrefix), "!=", "none").WithRange(end)
		response, err := conn.Txn(ctx).If(compare).Then(clientv3.OpPut("compared", "")).Commit()
		if err == nil && !response.Succeeded {
			return errors.New("the compare did not read all values")
		}
		return err
	}
}

// watchQuietKeys opens the watchers, each on a stream and a key of its own.
func (b *bench) watchQuietKeys(ctx context.Context) error {
	for n := range b.watchers {
		stream, err := pb.NewWatchClient(b.conn(n).ActiveConnection()).Watch(ctx)
		if err != nil {
			return err
		}
		create := &pb.WatchCreateRequest{Key: fmt.Appendf(nil, "watched/%d", n)}
		if err := stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}); err != nil {
			return err
		}
		if _, err := stream.Recv(); err != nil {
			return err
		}
	}
	return nil
}

// compactOften compacts at the revision of its turn before. A failure shows in the writes, when the store is full.
func (b *bench) compactOften(ctx context.Context) {
	var revision int64
	for ctx.Err() == nil {
		if revision > 0 {
			_, _ = b.conns[0].Compact(ctx, revision)
		}
		if current, err := b.conns[0].Get(ctx, "quiet", clientv3.WithSerializable()); err == nil {
			revision = current.Header.Revision
		}
		time.Sleep(floodCompactEvery)
	}
}
