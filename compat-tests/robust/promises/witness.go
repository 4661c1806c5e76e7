package promises

// The witness watches all keys, and records each revision of the store. It leaves a member that is silent.

import (
	"context"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// Witnessed is the revision up to which the record has all changes.
func (c *Clients) Witnessed() int64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.record.lastRevision()
}

func (c *caller) witness(ctx context.Context) {
	for attempt := 0; ctx.Err() == nil; attempt++ {
		before := c.Witnessed()
		c.watch(ctx, c.member(), c.timeout(attempt))
		if c.Witnessed() > before {
			attempt = -1
		}
		c.switchMember()
		c.pause(ctx, 100*time.Millisecond)
	}
}

func (c *caller) watch(ctx context.Context, m Member, silence time.Duration) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	timer := time.AfterFunc(silence, cancel)
	defer timer.Stop()
	// The library replaces an invalid token after a call, but not on a stream.
	if _, err := m.Root.Get(ctx, KeysFrom, clientv3.WithSerializable()); err != nil {
		return
	}
	stream, err := pb.NewWatchClient(m.Root.ActiveConnection()).Watch(ctx)
	create := &pb.WatchCreateRequest{Key: []byte{0}, RangeEnd: []byte{0}, StartRevision: c.Witnessed() + 1}
	if err != nil || stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}) != nil {
		return
	}
	for {
		response, err := stream.Recv()
		if err != nil || response.Canceled {
			return
		}
		timer.Reset(silence)
		c.update(func(r *Record) {
			for _, e := range response.Events {
				// After a snapshot, etcd can send events from before the start of a watch.
				if e.Kv.ModRevision >= create.StartRevision {
					r.Changes = append(r.Changes, Change{Revision: e.Kv.ModRevision, Key: string(e.Kv.Key),
						Lease: e.Kv.Lease, Delete: e.Type == mvccpb.Event_DELETE, Seen: c.now()})
				}
			}
		})
	}
}
