package faults

// A client of the JSON gateway.

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"sync/atomic"
	"testing"
)

type gatewayClient struct {
	url  string
	http *http.Client
	user account
	// token is nil until the first login.
	token *atomic.Pointer[string]
}

var errInvalidToken = errors.New("invalid auth token")

type object = map[string]any

type gatewayKV struct {
	Revision int64 `json:"mod_revision,string"`
	Version  int64 `json:",string"`
	Value    []byte
}

// gatewayResponse has the fields of all responses that the client reads.
type gatewayResponse struct {
	ID     int64 `json:",string"`
	Kvs    []gatewayKV
	Token  string
	Error  any
	Result struct {
		TTL      int64 `json:",string"`
		Canceled bool
		Kv       gatewayKV
		Events   []struct{ Kv gatewayKV }
	}
}

func newGatewayClient(t *testing.T, url string, user account) gatewayClient {
	c := gatewayClient{url, &http.Client{Transport: &http.Transport{}}, user, new(atomic.Pointer[string])}
	t.Cleanup(c.http.CloseIdleConnections)
	return c
}

// stream sends a request. A client with an account logs in if it has no token, or if a restarted member has lost it.
func (c gatewayClient) stream(ctx context.Context, path string, body object, onResponse func(gatewayResponse)) error {
	if c.user.name == "" {
		return c.post(ctx, path, "", body, onResponse)
	}
	if token := c.token.Load(); token != nil {
		if err := c.post(ctx, path, *token, body, onResponse); !errors.Is(err, errInvalidToken) {
			return err
		}
	}
	token, err := c.login(ctx)
	if err != nil {
		return err
	}
	c.token.Store(&token)
	return c.post(ctx, path, token, body, onResponse)
}

func (c gatewayClient) login(ctx context.Context) (token string, err error) {
	body := object{"name": c.user.name, "password": c.user.password}
	err = c.post(ctx, "auth/authenticate", "", body, func(message gatewayResponse) { token = message.Token })
	return token, err
}

// post passes on each object of the response. An error object fails the call, also after a result.
func (c gatewayClient) post(ctx context.Context, path, token string, body object, onResponse func(gatewayResponse)) error {
	encoded, err := json.Marshal(body)
	if err != nil {
		return err
	}
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, c.url+"/v3/"+path, bytes.NewReader(encoded))
	if err != nil {
		return err
	}
	if token != "" {
		request.Header.Set("Authorization", token)
	}
	response, err := c.http.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if response.StatusCode == http.StatusUnauthorized {
		return errInvalidToken
	}
	if response.StatusCode != http.StatusOK {
		text, _ := io.ReadAll(io.LimitReader(response.Body, 300))
		return fmt.Errorf("%s: %s", response.Status, text)
	}
	for decoder, count := json.NewDecoder(response.Body), 0; ; count++ {
		var message gatewayResponse
		switch err := decoder.Decode(&message); {
		case err == io.EOF && count > 0:
			return nil
		case err != nil:
			return err
		case message.Error != nil || message.Result.Canceled:
			return fmt.Errorf("the stream has ended with the error %v", message.Error)
		}
		onResponse(message)
	}
}

func (c gatewayClient) call(ctx context.Context, path string, body object) (response gatewayResponse, err error) {
	err = c.stream(ctx, path, body, func(message gatewayResponse) { response = message })
	return response, err
}

func (c gatewayClient) put(ctx context.Context, key string) error {
	_, err := c.call(ctx, "kv/put", object{"key": []byte(key)})
	return err
}

func (c gatewayClient) get(ctx context.Context, key string, serializable bool) (int64, error) {
	response, err := c.call(ctx, "kv/range", object{"key": []byte(key), "serializable": serializable})
	if len(response.Kvs) == 0 {
		return 0, err
	}
	return response.Kvs[0].Revision, err
}

func (c gatewayClient) watch(ctx context.Context, key string, revision int64, onEvent func(event)) error {
	return c.stream(ctx, "watch", object{"create_request": object{"key": []byte(key), "start_revision": revision}}, func(message gatewayResponse) {
		for _, e := range message.Result.Events {
			onEvent(event{e.Kv.Revision, e.Kv.Version})
		}
	})
}

func (c gatewayClient) lock(ctx context.Context, name string) (int64, error) {
	lease, err := c.call(ctx, "lease/grant", object{"TTL": leaseTTL})
	if err == nil {
		_, err = c.call(ctx, "lock/lock", object{"name": []byte(lockPrefix + name), "lease": fmt.Sprint(lease.ID)})
	}
	return lease.ID, err
}

func (c gatewayClient) renew(ctx context.Context, lease int64) (int64, error) {
	response, err := c.call(ctx, "lease/keepalive", object{"ID": fmt.Sprint(lease)})
	return response.Result.TTL, err
}
