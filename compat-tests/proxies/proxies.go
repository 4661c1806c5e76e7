// Package proxies compares the commands `gateway` and `grpc-proxy` of etched with those of etcd.
package proxies

import (
	"net"
	"os/exec"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	. "etched.local/compat-tests/support/harness"
	"etched.local/compat-tests/support/process"
)

// Proxy is a running proxy.
type Proxy struct {
	// Address is where clients connect.
	Address string

	run *process.Process
}

// Log is everything that the proxy wrote.
func (p *Proxy) Log() string { return p.run.Log().String() }

// Stop sends SIGTERM, and waits until the proxy has exited.
func (p *Proxy) Stop() {
	p.run.Signal(syscall.SIGTERM)
	<-p.run.Exited()
}

// StartProxy runs `NAME start` on a free port until the test ends, and waits until it listens there.
func StartProxy(t *testing.T, kind Kind, name string, flags ...string) *Proxy {
	t.Helper()
	return StartProxyAt(t, FreePort(t), kind, name, flags...)
}

// StartProxyAt does so at this address.
func StartProxyAt(t *testing.T, address string, kind Kind, name string, flags ...string) *Proxy {
	t.Helper()
	p := &Proxy{Address: address}
	arguments := []string{name, "start", "--listen-addr=" + p.Address}
	if name == "grpc-proxy" {
		// It connects with this address to see whether it works.
		arguments = append(arguments, "--advertise-client-url="+p.Address)
	}
	arguments = append(arguments, flags...)
	command := exec.Command(Binary(string(kind)), arguments...)
	command.Dir = t.TempDir()
	p.run = Background(t, command)
	Eventually(t, "the proxy listens", func() bool {
		connection, err := net.DialTimeout("tcp", p.Address, time.Second)
		if err == nil {
			connection.Close()
		}
		return err == nil
	})
	return p
}

var logLine = regexp.MustCompile(`(?m)^\{"level":.*\n`)

// said is what a process printed, without its log, and with etcd's name for the program.
func said(run Run) string {
	return strings.ReplaceAll(logLine.ReplaceAllString(run.Output, ""), "etched ", "etcd ")
}
