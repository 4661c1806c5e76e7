package kube

import (
	"context"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"sigs.k8s.io/yaml"

	"etched.local/compat-tests/support/harness"
)

// dropIn is the image of etched in the documents, without its tag.
const dropIn = "example.com/etcd:"

// kubelet does for one control-plane node what kubeadm expects of a kubelet, without containers:
//
//	manifests ──> processes of the store and of the apiserver; the image says which server `etcd` is
//	          ──> the Node, and a mirror pod for each manifest
//
// All nodes share one network. So only the first one runs an apiserver, and each has a loopback address of its own.
type kubelet struct {
	testing.TB
	name, root, loopback string
	// first is the root folder of the first node.
	first string
	// running has the process of each manifest, and started and mirrored the text that was last seen.
	running           map[string]*daemon
	started, mirrored map[string]string
	api               *Apiserver
}

// startKubelet runs the kubelet of the node with this number, from 1, until the test ends.
func startKubelet(t testing.TB, number int, root, first string) {
	k := &kubelet{
		TB: t, name: fmt.Sprint("node-", number), root: root, loopback: fmt.Sprint("127.0.0.", number), first: first,
		running: map[string]*daemon{}, started: map[string]string{}, mirrored: map[string]string{},
	}
	done := make(chan struct{})
	go func() {
		defer close(done)
		for ; t.Context().Err() == nil; time.Sleep(2 * pollEvery) {
			for _, name := range []string{"etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler"} {
				k.follow(name)
			}
		}
	}()
	t.Cleanup(func() {
		<-done
		for name, p := range k.running {
			if t.Failed() {
				t.Logf("the last lines of %s on %s:\n%s", name, k.name, p.log.Tail(8))
			}
			p.Kill()
		}
	})
}

// follow brings the process and the mirror pod into the state of one manifest. A process that has failed starts again.
// A removed member does not: `kubeadm reset` stops a real kubelet, but cannot stop this one.
func (k *kubelet) follow(name string) {
	text, _ := os.ReadFile(filepath.Join(k.root, "etc/kubernetes/manifests", name+".yaml"))
	var pod Object
	if yaml.Unmarshal(text, &pod) != nil {
		return // it is being written
	}
	if p := k.running[name]; k.started[name] != string(text) || p != nil && !p.run.Alive() && !p.run.State().Success() {
		k.started[name] = string(text)
		k.replace(name, listAt(pod, "spec", "containers"))
	}
	if k.mirrored[name] != string(text) && pod != nil && k.mirror(pod, text) {
		k.mirrored[name] = string(text)
	}
}

// replace ends the process of a manifest, and starts the command of its container if it has one.
func (k *kubelet) replace(name string, containers []Object) {
	if old := k.running[name]; old != nil {
		old.run.Stop(stopDeadline)
		old.Kill()
		delete(k.running, name)
	}
	if len(containers) == 0 {
		return
	}
	p := &daemon{env: []string{}}
	switch {
	case name == "etcd" && strings.HasPrefix(textAt(containers[0], "image"), dropIn):
		p.program = harness.Binary("etched")
	case name == "etcd":
		p.program = harness.Binary("etcd")
	case name == "kube-apiserver" && k.root == k.first:
		p.program = filepath.Join(filepath.Dir(os.Getenv("KUBEADM_BIN")), name)
	default:
		return
	}
	onNode := strings.NewReplacer("=/", "="+k.root+"/", "127.0.0.1:", k.loopback+":")
	command, _ := at(containers[0], "command").([]any)
	for _, arg := range command[min(1, len(command)):] {
		p.flags = append(p.flags, onNode.Replace(arg.(string)))
	}
	if err := p.launch(); err != nil {
		k.Errorf("%s on %s: %v", name, k.name, err)
		return
	}
	k.running[name] = p
}

// mirror tells the apiserver of the node, and that the pod runs. It says whether that has worked.
func (k *kubelet) mirror(pod Object, text []byte) bool {
	if k.api == nil {
		if k.api = apiserverOf(k.first); k.api == nil {
			return false
		}
	}
	const pods = "/api/v1/namespaces/kube-system/pods"
	name, hash := textAt(pod, "metadata", "name")+"-"+k.name, fmt.Sprintf("%x", sha256.Sum256(text))
	metadata := pod["metadata"].(Object)
	annotations, _ := metadata["annotations"].(Object)
	if annotations == nil {
		annotations = Object{}
	}
	annotations["kubernetes.io/config.mirror"], annotations["kubernetes.io/config.hash"] = hash, hash
	metadata["name"], metadata["annotations"] = name, annotations
	pod["spec"].(Object)["nodeName"] = k.name
	ready := []Object{{"type": "Ready", "status": "True"}}
	k.ask(http.MethodPost, "/api/v1/nodes", Object{
		"metadata": Object{"name": k.name, "labels": Object{"kubernetes.io/hostname": k.name}},
		"status":   Object{"conditions": ready},
	})
	k.ask(http.MethodDelete, pods+"/"+name+"?gracePeriodSeconds=0", nil)
	status := patch{mergePatch, string(asJSON(Object{"status": Object{"phase": "Running", "conditions": ready}}))}
	return k.ask(http.MethodPost, pods, pod) && k.ask(http.MethodPatch, pods+"/"+name+"/status", status)
}

func (k *kubelet) ask(method, path string, body any) bool {
	ctx, cancel := context.WithTimeout(k.Context(), 5*time.Second)
	defer cancel()
	response, err := k.api.Ask(ctx, method, path, body)
	return err == nil && response.Code < http.StatusMultipleChoices
}

// apiserverOf is the apiserver for the user of a node's super-admin.conf; nil until kubeadm has written that file.
func apiserverOf(root string) *Apiserver {
	text, _ := os.ReadFile(filepath.Join(root, "etc/kubernetes/super-admin.conf"))
	var config Object
	if yaml.Unmarshal(text, &config) != nil || len(listAt(config, "users")) == 0 {
		return nil
	}
	decoded := func(list, item, field string) []byte {
		content, _ := base64.StdEncoding.DecodeString(textAt(listAt(config, list)[0], item, field))
		return content
	}
	cert, err := tls.X509KeyPair(decoded("users", "user", "client-certificate-data"), decoded("users", "user", "client-key-data"))
	if err != nil {
		return nil
	}
	tlsConfig := &tls.Config{RootCAs: x509.NewCertPool(), Certificates: []tls.Certificate{cert}}
	tlsConfig.RootCAs.AppendCertsFromPEM(decoded("clusters", "cluster", "certificate-authority-data"))
	return &Apiserver{
		Address: strings.TrimPrefix(textAt(listAt(config, "clusters")[0], "cluster", "server"), "https://"),
		client:  &http.Client{Transport: &http.Transport{TLSClientConfig: tlsConfig, ForceAttemptHTTP2: true}},
	}
}
