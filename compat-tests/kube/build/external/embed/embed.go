// Package embed lets the storage tests of k8s.io/apiserver run on any server. They call etcd's package of this name to
// run etcd inside the test. This one starts the program `etcd` from PATH instead, and long/kube-suites decides which
// server that is.
//
// It has only the names that those tests use, so a test that needs another setting does not compile.
package embed

import (
	"crypto/tls"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"strings"
	"time"
)

const (
	startDeadline = time.Minute
	pollInterval  = 10 * time.Millisecond
)

// Config holds the settings of a server. Each becomes a flag, except for the last two.
type Config struct {
	Name, Dir, InitialCluster             string
	ListenClientUrls, AdvertiseClientUrls []url.URL
	ListenPeerUrls, AdvertisePeerUrls     []url.URL
	UnsafeNoFsync                         bool
	// A zero leaves these two at the server's default.
	QuotaBackendBytes           int64
	WatchProgressNotifyInterval time.Duration

	ClientTLSInfo withoutTLS
	// ZapLoggerBuilder has no effect, because the server logs to the test's standard error.
	ZapLoggerBuilder any
}

type withoutTLS struct{}

// ClientConfig tells the client to use plain connections.
func (withoutTLS) ClientConfig() (*tls.Config, error) { return nil, nil }

// NewZapLoggerBuilder returns a value for Config.ZapLoggerBuilder.
func NewZapLoggerBuilder(logger any) any { return logger }

// NewConfig returns settings to which the caller must add the URLs and the directory.
func NewConfig() *Config { return &Config{Name: "default"} }

// InitialClusterFromName describes a cluster that consists of this member.
func (c *Config) InitialClusterFromName(name string) string {
	return name + "=" + strings.Join(urlStrings(c.AdvertisePeerUrls), ","+name+"=")
}

func (c *Config) flags() []string {
	flags := []string{
		"--name=" + c.Name, "--data-dir=" + c.Dir, "--initial-cluster=" + c.InitialCluster, "--log-level=error",
		"--listen-client-urls=" + strings.Join(urlStrings(c.ListenClientUrls), ","),
		"--advertise-client-urls=" + strings.Join(urlStrings(c.AdvertiseClientUrls), ","),
		"--listen-peer-urls=" + strings.Join(urlStrings(c.ListenPeerUrls), ","),
		"--initial-advertise-peer-urls=" + strings.Join(urlStrings(c.AdvertisePeerUrls), ","),
		fmt.Sprint("--unsafe-no-fsync=", c.UnsafeNoFsync),
	}
	if c.QuotaBackendBytes != 0 {
		flags = append(flags, fmt.Sprint("--quota-backend-bytes=", c.QuotaBackendBytes))
	}
	if c.WatchProgressNotifyInterval != 0 {
		flags = append(flags, fmt.Sprint("--watch-progress-notify-interval=", c.WatchProgressNotifyInterval))
	}
	return flags
}

func urlStrings(urls []url.URL) (result []string) {
	for _, u := range urls {
		result = append(result, u.String())
	}
	return result
}

// Etcd is what StartEtcd returns.
type Etcd struct{ Server *Server }

// Server is a running process.
type Server struct {
	clientURLs []string
	process    *os.Process
	// ready is closed when the server is healthy, and exited when its process has ended.
	ready, exited chan struct{}
	// stopping has an element once Stop was called, and failure has one if the process ended before that.
	stopping chan struct{}
	failure  chan error
}

// StartEtcd starts a server and waits until it is healthy.
func StartEtcd(config *Config) (*Etcd, error) {
	command := exec.Command("etcd", config.flags()...)
	command.Stderr = os.Stderr
	if err := command.Start(); err != nil {
		return nil, err
	}
	s := &Server{
		clientURLs: urlStrings(config.AdvertiseClientUrls), process: command.Process,
		ready: make(chan struct{}), exited: make(chan struct{}),
		stopping: make(chan struct{}, 1), failure: make(chan error, 1),
	}
	go func() {
		_ = command.Wait()
		if len(s.stopping) == 0 {
			s.failure <- fmt.Errorf("the server has ended by itself: %v", command.ProcessState)
		}
		close(s.failure)
		close(s.exited)
	}()
	if err := s.awaitHealth(); err != nil {
		s.Stop()
		return nil, err
	}
	close(s.ready)
	return &Etcd{Server: s}, nil
}

func (s *Server) awaitHealth() error {
	client := http.Client{Transport: &http.Transport{DisableKeepAlives: true}, Timeout: startDeadline}
	for deadline := time.Now().Add(startDeadline); time.Now().Before(deadline); {
		select {
		case err := <-s.failure:
			return err
		case <-time.After(pollInterval):
		}
		if response, err := client.Get(s.clientURLs[0] + "/health"); err == nil {
			response.Body.Close()
			if response.StatusCode == http.StatusOK {
				return nil
			}
		}
	}
	return fmt.Errorf("the server is not healthy after %v", startDeadline)
}

// Close stops the server.
func (e *Etcd) Close() { e.Server.Stop() }

// Err delivers an error if the server ends by itself. It is closed when the server has ended.
func (e *Etcd) Err() <-chan error { return e.Server.failure }

// ReadyNotify is closed once the server is healthy.
func (s *Server) ReadyNotify() <-chan struct{} { return s.ready }

// Stop kills the server, whose data no test reads again, and waits for its end.
func (s *Server) Stop() {
	select {
	case s.stopping <- struct{}{}:
		_ = s.process.Kill()
	default:
	}
	<-s.exited
}

// Cluster returns the server itself, because it is the only member.
func (s *Server) Cluster() *Server { return s }

// ClientURLs are the addresses that the server advertises.
func (s *Server) ClientURLs() []string { return s.clientURLs }
