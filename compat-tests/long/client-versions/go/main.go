// Command client does what programs with etcd's Go client do most, on each cluster that it is given.
//
//	client PREFIX CA CERTIFICATE KEY CLUSTER=URL,URL...
//
// All its keys begin with PREFIX; the files are for clusters whose URLs are https. For each cluster and case it prints
// a line of three fields with tabs between them: cluster, case, and "ok" or what went wrong.
//
// One .mod file for each version of the client is beside this file, go.mod for the newest.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"os"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

const (
	deadline = 30 * time.Second
	// leaseSeconds is long enough for a busy machine, where a renewal may come late.
	leaseSeconds = 5
)

// cases in the order in which they run; some need what those before them wrote.
var cases = []struct {
	name string
	run  func(ctx context.Context, c *clientv3.Client, prefix string) error
}{{"put", put}, {"get", get}, {"watch", watch}, {"lease", lease}, {"lock", lock}}

func main() {
	prefix, secure := os.Args[1], certificates(os.Args[2], os.Args[3], os.Args[4])
	var clusters sync.WaitGroup
	for _, argument := range os.Args[5:] {
		cluster, urls, _ := strings.Cut(argument, "=")
		clusters.Add(1)
		go func() {
			defer clusters.Done()
			use(cluster, strings.Split(urls, ","), secure, prefix)
		}()
	}
	clusters.Wait()
}

// use runs all cases on one cluster, with one client.
func use(cluster string, urls []string, secure *tls.Config, prefix string) {
	config := clientv3.Config{Endpoints: urls, DialTimeout: deadline}
	if strings.HasPrefix(urls[0], "https:") {
		config.TLS = secure
	}
	client, err := clientv3.New(config)
	for _, c := range cases {
		said := err
		if client != nil {
			ctx, cancel := context.WithTimeout(context.Background(), deadline)
			said = c.run(ctx, client, prefix)
			cancel()
		}
		result := "ok"
		if said != nil {
			result = strings.Join(strings.Fields(said.Error()), " ")
		}
		fmt.Printf("%s\t%s\t%s\n", cluster, c.name, result)
	}
}

func certificates(ca, certificate, key string) *tls.Config {
	authority, err := os.ReadFile(ca)
	if err != nil {
		panic(err)
	}
	own, err := tls.LoadX509KeyPair(certificate, key)
	if err != nil {
		panic(err)
	}
	pool := x509.NewCertPool()
	pool.AppendCertsFromPEM(authority)
	return &tls.Config{RootCAs: pool, Certificates: []tls.Certificate{own}}
}

func put(ctx context.Context, c *clientv3.Client, prefix string) error {
	if _, err := c.Put(ctx, prefix+"/key", "old"); err != nil {
		return err
	}
	answer, err := c.Put(ctx, prefix+"/key", "value", clientv3.WithPrevKV())
	if err == nil && (answer.PrevKv == nil || string(answer.PrevKv.Value) != "old") {
		return fmt.Errorf("the value before is not told: %v", answer)
	}
	return err
}

func get(ctx context.Context, c *clientv3.Client, prefix string) error {
	answer, err := c.Get(ctx, prefix+"/key")
	if err == nil && (len(answer.Kvs) != 1 || string(answer.Kvs[0].Value) != "value") {
		return fmt.Errorf("another answer than was put: %v", answer)
	}
	return err
}

func watch(ctx context.Context, c *clientv3.Client, prefix string) error {
	answers := c.Watch(ctx, prefix+"/watched", clientv3.WithPrefix(), clientv3.WithCreatedNotify())
	<-answers
	if _, err := c.Put(ctx, prefix+"/watched/a", "1"); err != nil {
		return err
	}
	if _, err := c.Delete(ctx, prefix+"/watched/a"); err != nil {
		return err
	}
	var events []string
	for len(events) < 2 {
		answer, open := <-answers
		if !open || answer.Err() != nil {
			return fmt.Errorf("the watch ended after %v: %v, %v", events, answer.Err(), ctx.Err())
		}
		for _, e := range answer.Events {
			events = append(events, fmt.Sprintf("%s %s", e.Type, e.Kv.Value))
		}
	}
	if said := strings.Join(events, ", "); said != "PUT 1, DELETE " {
		return fmt.Errorf("other events: %s", said)
	}
	return nil
}

// lease holds a key for longer than the lease would last without renewals, then revokes it.
func lease(ctx context.Context, c *clientv3.Client, prefix string) error {
	granted, err := c.Grant(ctx, leaseSeconds)
	if err != nil {
		return err
	}
	if _, err = c.Put(ctx, prefix+"/leased", "", clientv3.WithLease(granted.ID)); err != nil {
		return err
	}
	renewals, err := c.KeepAlive(ctx, granted.ID)
	if err != nil {
		return err
	}
	for began := time.Now(); time.Since(began) <= leaseSeconds*time.Second; {
		if answer, open := <-renewals; !open || answer.TTL != leaseSeconds {
			return fmt.Errorf("a renewal failed: %v, %v", answer, ctx.Err())
		}
	}
	if err := count(ctx, c, prefix+"/leased", 1); err != nil {
		return err
	}
	if _, err := c.Revoke(ctx, granted.ID); err != nil {
		return err
	}
	return count(ctx, c, prefix+"/leased", 0)
}

// lock has two sessions ask for one lock; the second gets it when the first gives it back.
func lock(ctx context.Context, c *clientv3.Client, prefix string) error {
	var mutexes [2]*concurrency.Mutex
	for i := range mutexes {
		session, err := concurrency.NewSession(c)
		if err != nil {
			return err
		}
		defer session.Close()
		mutexes[i] = concurrency.NewMutex(session, prefix+"/lock")
	}
	if err := mutexes[0].Lock(ctx); err != nil {
		return err
	}
	second := make(chan error, 1)
	go func() { second <- mutexes[1].Lock(ctx) }()
	for count(ctx, c, prefix+"/lock", 2) != nil {
		if ctx.Err() != nil {
			return fmt.Errorf("the second session does not queue: %w", ctx.Err())
		}
	}
	select {
	case err := <-second:
		return fmt.Errorf("the second session did not wait: %v", err)
	default:
	}
	if err := mutexes[0].Unlock(ctx); err != nil {
		return err
	}
	if err := <-second; err != nil {
		return err
	}
	return mutexes[1].Unlock(ctx)
}

// count fails if there is another number of keys with this prefix.
func count(ctx context.Context, c *clientv3.Client, prefix string, expected int64) error {
	answer, err := c.Get(ctx, prefix, clientv3.WithPrefix(), clientv3.WithCountOnly())
	if err == nil && answer.Count != expected {
		return fmt.Errorf("%d keys begin with %s, not %d", answer.Count, prefix, expected)
	}
	return err
}
