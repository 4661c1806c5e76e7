package faults

// Python's etcd3 runs in a child process. All times are measured here.

import (
	"context"
	_ "embed"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"etched.local/compat-tests/support/process"
)

//go:embed etcd3_client.py
var pythonSource string

type pythonClient struct {
	mu       sync.Mutex
	commands *json.Encoder
	// receivers has the function that takes the responses to each command, by its id.
	receivers []func(pythonResponse)
}

type pythonResponse struct {
	ID             int
	Value, Version int64
	Done           bool
	Error          string
}

// startDialogue also returns the function that ends the program. The test fails if it has exited before.
func startDialogue(t *testing.T, name string, cmd *exec.Cmd) (*process.Dialogue, func()) {
	run, err := process.StartDialogue(cmd)
	require.NoError(t, err)
	return run, func() {
		run.Kill()
		if state := run.State().String(); state != "signal: killed" {
			t.Errorf("%s has exited by itself (%s):\n%s", name, state, run.Log().Tail(10))
		}
	}
}

// startPython starts a client of the target.
func startPython(target *cluster) *pythonClient {
	t, timeout := target.t, callDeadline.Seconds()
	if target.row.hasNoDeadlines {
		timeout = 0
	}
	cmd := inOwnSession(os.Getenv("ETCD3_PYTHON"), "-c", pythonSource, target.target.endpoint(), fmt.Sprint(timeout), target.user.name, target.user.password)
	python, end := startDialogue(t, "Python", cmd)
	t.Cleanup(end)
	c := &pythonClient{commands: json.NewEncoder(python.Input)}
	go func() {
		for responses := json.NewDecoder(python.Output); ; {
			var response pythonResponse
			if responses.Decode(&response) != nil {
				return
			}
			c.mu.Lock()
			receive := c.receivers[response.ID]
			c.mu.Unlock()
			receive(response)
		}
	}()
	return c
}

func (c *pythonClient) call(ctx context.Context, command object, onEvent func(event)) (int64, error) {
	responses := make(chan pythonResponse)
	c.mu.Lock()
	command["id"] = len(c.receivers)
	c.receivers = append(c.receivers, func(response pythonResponse) {
		select {
		case responses <- response:
		case <-ctx.Done():
		}
	})
	err := c.commands.Encode(command)
	c.mu.Unlock()
	for err == nil {
		select {
		case response := <-responses:
			if response.Error != "" {
				return 0, errors.New(response.Error)
			}
			if response.Done {
				return response.Value, nil
			}
			onEvent(event{response.Value, response.Version})
		case <-ctx.Done():
			c.mu.Lock()
			err = errors.Join(ctx.Err(), c.commands.Encode(object{"id": command["id"], "do": "cancel"}))
			c.mu.Unlock()
		}
	}
	return 0, err
}

func (c *pythonClient) put(ctx context.Context, key string) error {
	_, err := c.call(ctx, object{"do": "put", "key": key}, nil)
	return err
}

func (c *pythonClient) get(ctx context.Context, key string, serializable bool) (int64, error) {
	return c.call(ctx, object{"do": "get", "key": key, "serializable": serializable}, nil)
}

func (c *pythonClient) watch(ctx context.Context, key string, revision int64, onEvent func(event)) error {
	_, err := c.call(ctx, object{"do": "watch", "key": key, "from": revision}, onEvent)
	return err
}

func (c *pythonClient) lock(ctx context.Context, name string) (int64, error) {
	return c.call(ctx, object{"do": "lock", "name": name, "ttl": leaseTTL}, nil)
}

func (c *pythonClient) renew(ctx context.Context, lease int64) (int64, error) {
	return c.call(ctx, object{"do": "renew", "lease": lease}, nil)
}
