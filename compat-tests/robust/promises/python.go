package promises

// The lock of Python's etcd3 runs in a child process, which takes one command at a time. All times are measured here.

import (
	"context"
	_ "embed"
	"encoding/json"
	"errors"
	"os/exec"
	"time"

	"etched.local/compat-tests/support/process"
)

//go:embed etcd3_lock.py
var pythonSource string

type python struct {
	*process.Process
	commands  *json.Encoder
	responses *json.Decoder
}

type pythonResponse struct {
	Succeeded bool
	Key       string
	Lease     int64
}

var errPythonFailed = errors.New("the call in Python has failed")

// startPython starts a process that is killed when the context ends.
func startPython(ctx context.Context, config Config) (*python, error) {
	run, err := process.StartDialogue(exec.Command(config.Python, "-c", pythonSource, config.User, config.Password))
	if err != nil {
		return nil, err
	}
	context.AfterFunc(ctx, run.Kill)
	return &python{run.Process, json.NewEncoder(run.Input), json.NewDecoder(run.Output)}, nil
}

// callPython takes the context of startPython.
func (c *contender) callPython(ctx context.Context, command map[string]any) (response pythonResponse, err error) {
	err = errors.Join(c.python.commands.Encode(command), c.python.responses.Decode(&response))
	if err != nil && ctx.Err() == nil {
		c.python.Kill()
		stderr := c.python.Log().String()
		c.fail("Python has ended: %v: %s", err, stderr[max(0, len(stderr)-600):])
		<-ctx.Done()
	}
	if !response.Succeeded {
		return response, errPythonFailed
	}
	return response, nil
}

func (c *contender) lockInPython(ctx context.Context, m Member, t *turn, patience time.Duration) error {
	t.Until = c.now() + seconds(LongTTL)
	response, err := c.callPython(ctx, map[string]any{"do": "acquire", "address": m.Address, "ttl": LongTTL,
		"patience": patience.Seconds(), "timeout": c.timeout(c.failures).Seconds()})
	t.Name, t.Key, t.Lease = response.Key, response.Key, response.Lease
	t.release = func(context.Context) error {
		_, err := c.callPython(ctx, map[string]any{"do": "release"})
		return err
	}
	return err
}
