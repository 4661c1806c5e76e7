package main

import (
	"context"
	"fmt"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// How long a member is asked to take a write before the next one is.
const attempt = 100 * time.Millisecond

// How often a member is asked whether it has all.
const arrivePause = 5 * time.Millisecond

// leader is the place of the leader's endpoint.
func (b *bench) leader() (int, error) {
	for i, endpoint := range b.endpoints {
		status, err := ask(endpoint)
		if err != nil {
			return 0, err
		}
		if status.Leader == status.Header.MemberId {
			return i, nil
		}
	}
	return 0, fmt.Errorf("no member of %v leads", b.endpoints)
}

// leaderFirst puts the endpoint of the leader, and its process, before the others.
func (b *bench) leaderFirst() error {
	if len(b.endpoints) == 1 {
		return nil
	}
	first, err := b.leader()
	if err != nil {
		return err
	}
	b.endpoints[0], b.endpoints[first] = b.endpoints[first], b.endpoints[0]
	if first < len(b.pids) {
		b.pids[0], b.pids[first] = b.pids[first], b.pids[0]
	}
	return nil
}

// chooseMembers leaves the endpoints that the clients are to use. The processes stay: all members do the work.
func (b *bench) chooseMembers() error {
	switch b.members {
	case "":
	case "leader":
		b.endpoints = b.endpoints[:1]
	case "followers":
		b.endpoints = b.endpoints[1:]
	default:
		return fmt.Errorf("members are leader or followers, not %q", b.members)
	}
	if len(b.endpoints) == 0 {
		return fmt.Errorf("a lone member has no followers")
	}
	return nil
}

// runLeader tells the place of the leader's endpoint.
func runLeader(_ context.Context, b *bench) error {
	b.endpoints = strings.Split(b.endpoint, ",")
	place, err := b.leader()
	b.report.Values["place"] = float64(place)
	return err
}

// runArrive waits until the member has as many keys as it should, whatever the others have.
func runArrive(ctx context.Context, b *bench) error {
	for {
		one, cancel := context.WithTimeout(ctx, attempt)
		answer, err := b.conn(0).Get(one, b.key(b.first), clientv3.WithRange(b.end()), clientv3.WithCountOnly(),
			clientv3.WithSerializable())
		cancel()
		if err == nil && answer.Count == b.keys {
			return nil
		}
		if ctx.Err() != nil {
			return fmt.Errorf("%v keys, %w", answer, ctx.Err())
		}
		time.Sleep(arrivePause)
	}
}

func ask(endpoint string) (*clientv3.StatusResponse, error) {
	conn, err := dial(endpoint)
	if err != nil {
		return nil, err
	}
	defer func() { _ = conn.Close() }()
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	return conn.Status(ctx, endpoint)
}
