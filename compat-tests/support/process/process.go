// Package process starts the servers and other programs of all suites and benchmarks. It builds the command line of a
// member, chooses ports, and keeps the output. It needs no test. The kernel kills each program when its parent exits.
package process

import (
	"cmp"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"time"
)

// Process is one run of a program. Alive, Signal, Wait, Kill, Stop and Log take nil for a program that never ran.
type Process struct {
	cmd    *exec.Cmd
	exited chan struct{}
	log    Log
}

// Start runs the command. The outputs that it has not set go to `output`, or to the process's Log if that is nil.
func Start(cmd *exec.Cmd, output io.Writer) (*Process, error) {
	return startBy((*exec.Cmd).Start, cmd, output)
}

func startBy(start func(*exec.Cmd) error, cmd *exec.Cmd, output io.Writer) (*Process, error) {
	p := &Process{cmd: cmd, exited: make(chan struct{})}
	if output == nil {
		output = &p.log
	}
	cmd.Stdout, cmd.Stderr = cmp.Or(cmd.Stdout, output), cmp.Or(cmd.Stderr, output)
	if err := start(Tied(cmd)); err != nil {
		return nil, err
	}
	go func() {
		_ = cmd.Wait()
		close(p.exited)
	}()
	return p, nil
}

// Tied makes the command end with this program.
func Tied(cmd *exec.Cmd) *exec.Cmd {
	cmd.SysProcAttr = cmp.Or(cmd.SysProcAttr, &syscall.SysProcAttr{})
	cmd.SysProcAttr.Pdeathsig = syscall.SIGKILL
	return cmd
}

// Run runs the command to its end, and returns both outputs. An error includes them.
func Run(cmd *exec.Cmd) (string, error) {
	output, err := Tied(cmd).CombinedOutput()
	if err != nil {
		err = fmt.Errorf("%v: %w\n%s", cmd, err, output)
	}
	return string(output), err
}

// Dialogue is a process that reads from Input and writes to Output. Its Log has only the standard error.
type Dialogue struct {
	*Process
	Input  io.WriteCloser
	Output io.Reader
}

// StartDialogue runs the command with pipes. Output can be read to its end after the process has exited.
func StartDialogue(cmd *exec.Cmd) (*Dialogue, error) {
	input, err := cmd.StdinPipe()
	if err != nil {
		return nil, err
	}
	output, theirs, err := os.Pipe()
	if err != nil {
		return nil, err
	}
	defer theirs.Close()
	cmd.Stdout = theirs
	p, err := Start(cmd, nil)
	return &Dialogue{p, input, output}, err
}

// Log has the output that went nowhere else.
func (p *Process) Log() *Log {
	if p == nil {
		return &Log{}
	}
	return &p.log
}

// Await waits until a line of the Log has this text. It fails if the process exits first, or the time is over.
func (p *Process) Await(text string, limit time.Duration) error {
	select {
	case <-p.log.Shows(text):
		return nil
	case <-p.exited:
		if strings.Contains(p.log.String(), text) {
			return nil
		}
		return fmt.Errorf("it has exited: %v", p.State())
	case <-time.After(limit):
		return fmt.Errorf("no line has %q after %v", text, limit)
	}
}

// Exited is closed when the process has exited, and all its output is written.
func (p *Process) Exited() <-chan struct{} { return p.exited }

// State says how the process has exited. It is nil until then.
func (p *Process) State() *os.ProcessState {
	if p == nil || p.Alive() {
		return nil
	}
	return p.cmd.ProcessState
}

// Pid of the process.
func (p *Process) Pid() int { return p.cmd.Process.Pid }

// Alive is whether the process still runs.
func (p *Process) Alive() bool {
	if p == nil {
		return false
	}
	select {
	case <-p.exited:
		return false
	default:
		return true
	}
}

// Signal sends a signal, unless the process has exited.
func (p *Process) Signal(signal syscall.Signal) {
	if p != nil {
		_ = p.cmd.Process.Signal(signal)
	}
}

// Wait returns whether the process exits within this time.
func (p *Process) Wait(limit time.Duration) bool {
	if p == nil {
		return true
	}
	select {
	case <-p.exited:
		return true
	case <-time.After(limit):
		return false
	}
}

// Kill sends SIGKILL, and waits for the exit.
func (p *Process) Kill() {
	if p != nil {
		p.Signal(syscall.SIGKILL)
		<-p.exited
	}
}

// Stop sends SIGTERM, and returns whether the process exits within this time.
func (p *Process) Stop(limit time.Duration) bool {
	p.Signal(syscall.SIGTERM)
	return p.Wait(limit)
}
