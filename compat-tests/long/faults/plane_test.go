package faults

// A control plane of Kubernetes whose apiserver has all endpoints. Its timeouts and its leader election are the default ones.

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/stretchr/testify/require"

	"etched.local/compat-tests/support/harness"
	"etched.local/compat-tests/support/process"
)

const (
	configMaps   = "/api/v1/namespaces/default/configmaps"
	leaderLeases = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/"
)

type kubeProgram struct {
	name    string
	flags   []string
	process *process.Process
	log     process.Log
}

type plane struct {
	*cluster
	url         string
	client      *http.Client
	apiserver   *kubeProgram
	controllers []*kubeProgram
}

func startPlane(c *cluster) *plane {
	t, address, authority := c.t, harness.FreePort(c.t), harness.NewAuthority(c.t)
	_, port, err := net.SplitHostPort(address)
	require.NoError(t, err)
	serverCert, admin := authority.Sign(t, "apiserver"), authority.SignUser(t, "admin", "system:masters")
	p := &plane{cluster: c, url: "https://" + address,
		client: &http.Client{Transport: &http.Transport{TLSClientConfig: authority.Trusting(t, admin), ForceAttemptHTTP2: true}}}
	p.apiserver = p.newProgram("kube-apiserver", "--etcd-servers=http://"+strings.Join(c.endpoints(), ",http://"),
		"--bind-address=127.0.0.1", "--secure-port="+port, "--advertise-address="+networks["clients"]+".255.1",
		"--tls-cert-file="+serverCert.CertFile, "--tls-private-key-file="+serverCert.KeyFile, "--client-ca-file="+authority.File,
		"--service-account-issuer="+p.url, "--service-account-key-file="+serverCert.CertFile,
		"--service-account-signing-key-file="+serverCert.KeyFile, "--service-cluster-ip-range=10.96.0.0/16")
	config, err := json.Marshal(object{"apiVersion": "v1", "kind": "Config", "current-context": "it",
		"clusters": []object{{"name": "it", "cluster": object{"server": p.url, "certificate-authority": authority.File}}},
		"users":    []object{{"name": "it", "user": object{"client-certificate": admin.CertFile, "client-key": admin.KeyFile}}},
		"contexts": []object{{"name": "it", "context": object{"cluster": "it", "user": "it"}}}})
	require.NoError(t, err)
	file := filepath.Join(t.TempDir(), "kubeconfig")
	require.NoError(t, os.WriteFile(file, config, 0o600))
	p.controllers = []*kubeProgram{
		p.newProgram("kube-controller-manager", "--kubeconfig="+file, "--secure-port=0", "--controllers=deployment,replicaset"),
		p.newProgram("kube-scheduler", "--kubeconfig="+file, "--secure-port=0"),
	}
	p.launch(p.apiserver)
	p.restore()
	return p
}

func (p *plane) newProgram(name string, flags ...string) *kubeProgram {
	program := &kubeProgram{name: name, flags: flags}
	p.t.Cleanup(func() {
		program.process.Kill()
		p.save(name+".log", program.log.String())
	})
	return program
}

func (p *plane) launch(program *kubeProgram) {
	path := filepath.Join(os.Getenv("ETCHED_FAULTS_KUBE"), program.name)
	var err error
	program.process, err = process.Start(inOwnSession(append([]string{path}, program.flags...)...), &program.log)
	require.NoError(p.t, err)
}

// callAPI fails unless the request succeeds. The body of a PATCH is applied, so it also creates the object.
func (p *plane) callAPI(ctx context.Context, method, path, body string) ([]byte, error) {
	request, err := http.NewRequestWithContext(ctx, method, p.url+path, strings.NewReader(body))
	if err != nil {
		return nil, err
	}
	if method == http.MethodPatch {
		request.Header.Set("Content-Type", "application/apply-patch+yaml")
	}
	response, err := p.client.Do(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if err == nil && response.StatusCode >= http.StatusMultipleChoices {
		err = fmt.Errorf("%s %s: %s: %.300s", method, path, response.Status, text)
	}
	return text, err
}

// request is a write, a read or a consistent list, in turn.
func (p *plane) request(ctx context.Context, n int) (err error) {
	switch n % 3 {
	case 0:
		_, err = p.callAPI(ctx, http.MethodPatch, fmt.Sprintf("%s/c%d?fieldManager=test", configMaps, n%50),
			fmt.Sprintf(`{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "c%d"}, "data": {"time": "%d"}}`,
				n%50, time.Now().UnixNano()))
	case 1:
		_, err = p.callAPI(ctx, http.MethodGet, configMaps+"/c0", "")
	default:
		_, err = p.callAPI(ctx, http.MethodGet, configMaps+"?labelSelector=absent", "")
	}
	return err
}

// restore starts the controllers that do not run, and counts them. It returns when all lead, and requests succeed.
func (p *plane) restore() (started int) {
	p.must("the apiserver is ready", func(ctx context.Context) error {
		require.True(p.t, p.apiserver.process.Alive(), "the apiserver has exited:\n%s", p.apiserver.log.Tail(5))
		_, err := p.callAPI(ctx, http.MethodGet, "/readyz", "")
		return err
	})
	for n := range 9 {
		p.must("the apiserver serves", func(ctx context.Context) error { return p.request(ctx, n) })
	}
	since := time.Now()
	for _, program := range p.controllers {
		p.must(program.name+" leads", func(ctx context.Context) error {
			if !program.process.Alive() {
				// This only saves the 15 seconds until the former lease ends.
				_, _ = p.callAPI(ctx, http.MethodDelete, leaderLeases+program.name, "")
				p.launch(program)
				started++
			}
			text, err := p.callAPI(ctx, http.MethodGet, leaderLeases+program.name, "")
			var lease struct{ Spec struct{ RenewTime time.Time } }
			if err == nil && (json.Unmarshal(text, &lease) != nil || lease.Spec.RenewTime.Before(since)) {
				err = fmt.Errorf("the lease is not renewed: %s", text)
			}
			return err
		})
	}
	return started
}
