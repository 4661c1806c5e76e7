package api

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	. "etched.local/compat-tests/support/harness"
)

// follow opens a stream that watches a key, and gives what waits for so many events of it, none missing and none twice.
func follow(c *Case, key string, events int64) func() error {
	c.Helper()
	stream, err := c.Watch.Watch(c.T.Context())
	if err == nil {
		err = stream.Send(CreateRequest(WatchKey(key)))
	}
	if err == nil {
		_, err = stream.Recv()
	}
	require.NoError(c, err)
	return func() error {
		for next := int64(1); next <= events; {
			answer, err := stream.Recv()
			if err != nil {
				return err
			}
			for _, event := range answer.Events {
				if event.Kv.Version != next {
					return fmt.Errorf("version %d came, not %d", event.Kv.Version, next)
				}
				next++
			}
		}
		return nil
	}
}

// Each of 1,000 streams is to get 2 MiB, and half of them take nothing before all is written: what the server kept for
// each of these by itself would be 1 GiB.
//
//test:long
func TestAThousandStreamsOfLargeEventsOnOneConnectionStarveNobody(t *testing.T) {
	OnBoth(t, func(c *Case) {
		const streams, slow, writes, size = 1000, 500, 32, 64 << 10
		const answerMax, grownMax = 5 * time.Second, 512 << 20
		ended, written := make(chan error, streams), make(chan struct{})
		for i := range streams {
			all := follow(c, "large", writes)
			go func() {
				if i < slow {
					<-written
				}
				ended <- all()
			}()
		}
		before := MemoryBytes(c, c.Server.Pid(), "VmRSS")
		bounded := func() {
			if grown := MemoryBytes(c, c.Server.Pid(), "VmRSS") - before; grown > grownMax {
				c.Fatalf("the server has %d MiB more than before", grown>>20)
			}
		}
		large := &pb.PutRequest{Key: []byte("large"), Value: make([]byte, size)}
		if c.Server.Real() {
			large.Value = large.Value[:GateOrAll(size/16, size)]
		}
		other := pb.NewKVClient(c.Server.Dial(c))
		for range writes {
			for name, kv := range map[string]pb.KVClient{"the same": c.KV, "another": other} {
				ctx, cancel := context.WithTimeout(c.T.Context(), answerMax)
				_, put := kv.Put(ctx, &pb.PutRequest{Key: []byte("small")})
				_, get := kv.Range(ctx, &pb.RangeRequest{Key: []byte("large")})
				cancel()
				if err := errors.Join(put, get); err != nil {
					c.Fatalf("on %s connection: %v", name, err)
				}
			}
			Call(c, c.KV.Put, large)
			bounded()
		}
		close(written)
		for range streams {
			require.NoError(c, <-ended)
			bounded()
		}
	})
}
