package faults

// The application that uses the JSON gateway, as a shell script with curl does. It logs in once for each holding.

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"sync"
	"time"

	"etched.local/compat-tests/support/harness"
)

const waitingLeaseTTL = 600

type gatewayHolding struct {
	*application
	client         gatewayClient
	holding, token string
}

func startGatewayApplication(c *cluster, a *application) {
	var wg sync.WaitGroup
	c.t.Cleanup(wg.Wait)
	for _, holding := range allHoldings {
		h := &gatewayHolding{application: a, client: newGatewayClient(c.t, a.endpoints[0], c.user), holding: holding}
		h.client.http.Transport = &http.Transport{TLSClientConfig: c.authority.Trusting(c.t, harness.Pair{})}
		wg.Go(func() {
			if err := h.run(c.t.Context()); err != nil {
				a.report(holding, "end", err.Error())
			}
		})
	}
}

func (h *gatewayHolding) ok(detail any) { h.report(h.holding, "ok", fmt.Sprint(detail)) }

func (h *gatewayHolding) call(ctx context.Context, path string, body object) (response gatewayResponse, err error) {
	err = h.client.post(ctx, path, h.token, body, func(message gatewayResponse) { response = message })
	return response, err
}

func (h *gatewayHolding) follow(ctx context.Context, path string, body object, onResponse func(gatewayResponse)) error {
	if err := h.client.post(ctx, path, h.token, body, onResponse); err != nil {
		return err
	}
	return io.EOF
}

func (h *gatewayHolding) run(ctx context.Context) (err error) {
	if h.client.user.name != "" {
		if h.token, err = h.client.login(ctx); err != nil {
			return err
		}
	}
	switch h.holding {
	case "calls":
		for running := true; running; running = harness.Sleep(ctx, time.Second) {
			if _, err := h.call(ctx, "kv/put", object{"key": []byte("calls/" + h.name)}); err != nil {
				h.report(h.holding, "error", err.Error())
			} else {
				h.ok("")
			}
		}
		return nil
	case "watch":
		return h.follow(ctx, "watch", object{"create_request": object{"key": []byte(observedKey)}}, func(message gatewayResponse) {
			for _, e := range message.Result.Events {
				h.ok(e.Kv.Version)
			}
		})
	case "observer":
		return h.follow(ctx, "election/observe", object{"name": []byte(observedElection)}, func(message gatewayResponse) {
			h.ok(string(message.Result.Kv.Value))
		})
	}
	return h.holdKey(ctx)
}

// holdKey runs the holdings that have a lease.
func (h *gatewayHolding) holdKey(ctx context.Context) error {
	ttl := leaseTTL
	if isWaiter(h.holding) {
		ttl = waitingLeaseTTL
	}
	granted, err := h.call(ctx, "lease/grant", object{"TTL": ttl})
	if err != nil {
		return err
	}
	lease, path, field := fmt.Sprint(granted.ID), "election/campaign", "name"
	switch h.holding {
	case "lease":
		path, field = "kv/put", "key"
	case "lock", "waiter":
		path = "lock/lock"
	}
	if _, err := h.call(ctx, path, object{field: []byte(h.key(h.holding)), "lease": lease}); err != nil {
		return err
	}
	if isWaiter(h.holding) {
		h.ok("")
		return nil
	}
	for running := true; running; running = harness.Sleep(ctx, time.Second) {
		renewed, err := h.call(ctx, "lease/keepalive", object{"ID": lease})
		if err != nil {
			return err
		}
		if renewed.Result.TTL <= 0 {
			return errors.New("the lease has expired")
		}
		h.ok("")
	}
	return nil
}
