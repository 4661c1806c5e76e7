// Package kube runs the real kube-apiserver and kubectl on real etcd and on etched, and does with them
// what their users do. A body states what it expects and notes what it was told; the notes of both
// servers must be the same.
//
//	test --> Plain.On, OnOwn --> Cluster { kube-apiserver, ... --> etcd or etched } --> Case --> notes
//
// The programs are compiled from the module in build/, by the `run` command of compat-tests. What may be
// used side by side is tested on clusters that live until the end (shared.go); what kills has its own. After each body the apiserver's log must hold no complaint about the store
// (complaints.go). Nothing here knows anything of etcd but its address: it is an apiserver's business.
package kube

import (
	"fmt"
	"net/http"
	"os"
	"slices"
	"strings"
	"testing"

	"etched.local/compat-tests/support/harness"
)

// Options are what sets one cluster apart from others.
type Options struct {
	// Apiservers on the store; 0 is 1.
	Apiservers int
	// Secured is TLS with client certificates between apiservers and store.
	Secured bool
	// WithoutRangeStream is a store that refuses that call, as one before etcd 3.7 does.
	WithoutRangeStream bool
	// Managers is how many kube-controller-managers there are; with one or more there is a scheduler too.
	Managers int
	// Nodes is how many fake nodes there are.
	Nodes int
	// Flags of the apiservers besides the usual ones.
	Flags []string
	// StoreFlags are those of the store.
	StoreFlags []string
	// Members of the store, if it is a cluster. The apiservers know only the first one, unless AllEndpoints is set.
	Members      int
	AllEndpoints bool
}

// Cluster is a store with the apiservers on it.
type Cluster struct {
	Kind       harness.Kind
	Store      *harness.Server
	Members    []*harness.Server
	Apiservers []*Apiserver
	Managers   []*daemon
	Scheduler  *daemon
	Nodes      *nodes

	peers    *harness.Cluster
	options  Options
	dir      string
	keys     *keys
	admin    harness.Pair
	client   harness.Pair
	refusing *refusing
	log      complaintLog
}

// What the store is started with: what kubeadm sets.
const progressInterval = "--watch-progress-notify-interval=5s"

// start runs a store and its apiservers until the test ends.
func start(t testing.TB, kind harness.Kind, options Options) *Cluster {
	t.Helper()
	dir, err := os.MkdirTemp("", "compat-kube-"+string(kind)+"-")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	c := &Cluster{Kind: kind, options: options, dir: dir, keys: makeKeys(t)}
	c.admin = c.keys.kube.SignUser(t, "admin", "system:masters")
	c.client = c.keys.store.Sign(t, "apiserver-store-client")
	if options.Members > 0 {
		c.peers = harness.StartCluster(t, slices.Repeat([]harness.Kind{kind}, options.Members), c.storeFlags(t)...)
		c.Members = c.peers.Members
		c.Store = c.Members[0]
	} else {
		c.Store = harness.Start(t, kind, c.storeFlags(t)...)
	}
	if options.Secured {
		for _, s := range append([]*harness.Server{c.Store}, c.Members...) {
			s.Secured = &harness.ClientTLS{Authority: c.keys.store, Own: c.client}
		}
	}
	if options.WithoutRangeStream {
		c.refusing = startRefusing(t, c.Store)
	}
	for number := range max(1, options.Apiservers) {
		c.Apiservers = append(c.Apiservers, c.apiserver(t, number+1))
	}
	for _, a := range c.Apiservers {
		if err := a.launch(); err != nil {
			t.Fatal(err)
		}
		t.Cleanup(a.Kill)
	}
	for _, a := range c.Apiservers {
		a.AwaitReady(t)
	}
	c.startControllers(t)
	if options.Nodes > 0 {
		c.Nodes = startNodes(t, c.Apiservers[0], options.Nodes)
	}
	return c
}

func (c *Cluster) storeFlags(t testing.TB) []string {
	t.Helper()
	flags := append([]string{progressInterval}, c.options.StoreFlags...)
	if strings.HasPrefix(string(c.Kind), "etcd-3.5") {
		flags[0] = "--experimental" + progressInterval[1:]
	}
	if !c.options.Secured {
		return flags
	}
	own := c.keys.store.Sign(t, "store")
	return append(flags,
		"--listen-client-urls=https://<client>", "--advertise-client-urls=https://<client>",
		"--cert-file="+own.CertFile, "--key-file="+own.KeyFile,
		"--client-cert-auth", "--trusted-ca-file="+c.keys.store.File,
	)
}

// apiserver is the n-th apiserver, not yet started.
func (c *Cluster) apiserver(t testing.TB, number int) *Apiserver {
	t.Helper()
	address := harness.FreePort(t)
	_, port := split(address)
	own := c.keys.kube.Sign(t, fmt.Sprintf("apiserver-%d", number))
	flags := []string{
		"--bind-address=127.0.0.1", "--secure-port=" + port,
		// Only written down, never dialed: an apiserver may not announce a loopback address.
		fmt.Sprintf("--advertise-address=192.0.2.%d", number),
		"--tls-cert-file=" + own.CertFile, "--tls-private-key-file=" + own.KeyFile,
		"--client-ca-file=" + c.keys.kube.File,
		"--service-account-issuer=https://kubernetes.default.svc",
		"--service-account-key-file=" + c.keys.accounts.CertFile,
		"--service-account-signing-key-file=" + c.keys.accounts.KeyFile,
		"--service-cluster-ip-range=10.96.0.0/16",
		"--authorization-mode=Node,RBAC",
	}
	if c.options.Managers == 0 {
		// No controller makes the accounts that it asks for.
		flags = append(flags, "--disable-admission-plugins=ServiceAccount")
	}
	flags = append(flags, c.towardsStore()...)
	return &Apiserver{
		Address: address,
		daemon: daemon{
			program: "kube-apiserver",
			flags:   append(flags, c.options.Flags...),
		},
		client: &http.Client{Transport: c.transport(t)},
	}
}

// towardsStore are the flags that say how to reach the store.
func (c *Cluster) towardsStore() []string {
	urls := []string{c.Store.URL()}
	switch {
	case c.refusing != nil:
		urls = []string{"http://" + c.refusing.address}
	case c.options.AllEndpoints:
		urls = nil
		for _, member := range c.Members {
			urls = append(urls, member.URL())
		}
	}
	flags := []string{"--etcd-servers=" + strings.Join(urls, ",")}
	if c.options.Secured {
		flags = append(flags, "--etcd-cafile="+c.keys.store.File,
			"--etcd-certfile="+c.client.CertFile, "--etcd-keyfile="+c.client.KeyFile)
	}
	return flags
}

func (c *Cluster) transport(t testing.TB) http.RoundTripper {
	return &http.Transport{TLSClientConfig: c.keys.kube.Trusting(t, c.admin), ForceAttemptHTTP2: true}
}
