// Package process starts the programs of all tests, keeps their output, and chooses their ports. It knows no flags.
// The kernel kills each program when the test program exits.
package process

import (
	"io"
	"os"
	"os/exec"
	"syscall"
	"time"
)

// Process is one run of a program. Alive, Signal, Wait, Kill and Stop take nil for a program that never ran.
type Process struct {
	cmd    *exec.Cmd
	exited chan struct{}
}

// Start runs the command. Both its outputs go to `output`.
func Start(cmd *exec.Cmd, output io.Writer) (*Process, error) {
	return StartBy((*exec.Cmd).Start, cmd, output)
}

// StartBy is Start with a function that takes the place of cmd.Start.
func StartBy(start func(*exec.Cmd) error, cmd *exec.Cmd, output io.Writer) (*Process, error) {
	cmd.Stdout, cmd.Stderr = output, output
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := start(cmd); err != nil {
		return nil, err
	}
	p := &Process{cmd: cmd, exited: make(chan struct{})}
	go func() {
		_ = cmd.Wait()
		close(p.exited)
	}()
	return p, nil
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
