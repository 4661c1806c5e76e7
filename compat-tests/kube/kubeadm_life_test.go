package kube

import (
	"context"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"etched.local/compat-tests/support/harness"
)

//test:long
func TestKubeadmKeepsEtchedThroughInitJoinUpgradeAndReset(t *testing.T) {
	withKubeadm(t, func(first *machine) {
		documented := regexp.MustCompile("(?s)\netcd:\n  local:\n.*?```").FindString(document("KUBERNETES.md"))
		// In the shared network, connections to the first member come from its own address.
		first.initialize(strings.TrimSuffix(documented, "```") + "    peerCertSANs: [" + first.address() + "]\n")
		before := first.manifest()
		first.expectStore(harness.Etched)

		second := first.join()
		second.expectStore(harness.Etched)
		require.Equal(t, 2, strings.Count(first.etcdctl("member", "list"), ", started, "))

		// The next release of etched has another tag.
		tag := regexp.MustCompile(`imageTag: (\S+)`).FindStringSubmatch(documented)[1]
		next := tag + ".1"
		first.shell(strings.ReplaceAll(commands(t, "KUBERNETES.md", "kubectl -n kube-system get configmap")[0], tag, next))
		first.upgrade()
		second.kubeadm("upgrade", "node", "--skip-phases=preflight,kubelet-config,addon")
		t.Logf("before the upgrade:\n%s\nafter it:\n%s", before, first.manifest())
		require.Equal(t, strings.Replace(before, tag, next, 1), first.manifest())
		require.Contains(t, second.manifest(), dropIn+next+"\n")
		first.expectStore(harness.Etched)
		second.expectStore(harness.Etched)

		second.reset()
		require.Equal(t, 1, strings.Count(first.etcdctl("member", "list"), ", started, "))
		first.expectStore(harness.Etched)
		first.reset()
	})
}

//test:long
func TestKubeadmUpgradeKeepsDocumentedStoreMigration(t *testing.T) {
	withKubeadm(t, func(first *machine) {
		// kubeadm does not touch a store whose tag is higher than that of its own etcd. This one is lower.
		lower := func(commands string) string {
			return regexp.MustCompile(`(imageTag: |`+dropIn+`)3\.\d+\.\d+`).ReplaceAllString(commands, "${1}3.6.1")
		}
		configure := commands(t, "KUBERNETES.md", "kubectl -n kube-system get configmap")
		move := commands(t, "KUBERNETES.md", "mv /etc/kubernetes/manifests/etcd.yaml")
		first.initialize("")
		first.expectStore(harness.Etcd)

		first.shell(lower(configure[0] + "\n" + move[0]))
		first.expectStore(harness.Etched)
		before := first.manifest()
		first.upgrade()
		require.Equal(t, before, first.manifest())
		first.expectStore(harness.Etched)

		first.shell(move[1])
		first.expectStore(harness.Etcd)
		first.shell(configure[1])
		require.NotContains(t, first.shell("kubectl -n kube-system get configmap kubeadm-config -o yaml"), "example.com")
		first.upgrade()
		require.NotContains(t, first.manifest(), dropIn)
		first.expectStore(harness.Etcd)
	})
}

// document is a page of the manual.
func document(name string) string { return string(need(os.ReadFile("../../docs/" + name))) }

// commands are the two blocks of a document that begin with these words: for the move to etched, and for the way back.
func commands(t *testing.T, page, prefix string) (blocks []string) {
	t.Helper()
	for paragraph := range strings.SplitSeq(document(page), "\n\n") {
		if strings.HasPrefix(paragraph, "    "+prefix) {
			blocks = append(blocks, paragraph)
		}
	}
	require.Len(t, blocks, 2, "blocks that begin with %q", prefix)
	return blocks
}

// machine is a control-plane node. kubeadm runs with the node's folder as its root, so it finds no other files, no init
// system and no container runtime.
type machine struct {
	*testing.T
	number int
	root   string
	// first is the node with the apiserver.
	first *machine
	// version is that of kubeadm.
	version string
}

// withKubeadm runs the body in a network of its own. The apiserver is the one in the folder of kubeadm.
func withKubeadm(t *testing.T, body func(first *machine)) {
	t.Helper()
	harness.NeedsEtched(t)
	if os.Getenv("KUBEADM_BIN") == "" {
		t.Skip("[needs micromamba]")
	}
	t.Parallel()
	harness.WithNames(t, func(*harness.Names) { body(newMachine(t, 1, nil)) })
}

func newMachine(t *testing.T, number int, first *machine) *machine {
	t.Helper()
	m := &machine{T: t, number: number, root: t.TempDir(), first: first}
	if first == nil {
		m.first = m
	}
	m.version = strings.TrimSpace(string(need(exec.Command(os.Getenv("KUBEADM_BIN"), "version", "--output=short").Output())))
	harness.AddAddress(t, number, m.address())
	// kubeadm reads the routes for its default address, and the mounts for a reset.
	m.write("/proc/net/route", "Iface\n")
	m.write("/proc/mounts", "")
	// Before an upgrade, it copies the data directory with cp.
	m.write("/dev/null", "")
	for _, file := range append(regexp.MustCompile(`/\S+`).FindAllString(m.run(nil, "ldd", "/bin/cp"), -1), "/bin/cp") {
		m.write(file, string(need(os.ReadFile(file))))
		require.NoError(t, os.Chmod(m.root+file, 0o755))
	}
	m.write("/var/lib/kubelet/instance-config.yaml",
		"{apiVersion: kubelet.config.k8s.io/v1beta1, kind: KubeletConfiguration, containerRuntimeEndpoint: 'unix:///none'}")
	startKubelet(t, number, m.root, m.first.root)
	return m
}

func (m *machine) address() string { return fmt.Sprint("192.0.2.", m.number) }

func (m *machine) write(path, text string) {
	m.Helper()
	require.NoError(m, os.MkdirAll(filepath.Dir(m.root+path), 0o755))
	require.NoError(m, os.WriteFile(m.root+path, []byte(text), 0o600))
}

func (m *machine) manifest() string {
	return string(need(os.ReadFile(m.root + "/etc/kubernetes/manifests/etcd.yaml")))
}

// run runs a program, which must end well, and returns what it printed.
func (m *machine) run(environment []string, path string, args ...string) string {
	m.Helper()
	ctx, cancel := context.WithTimeout(m.Context(), startDeadline)
	defer cancel()
	command := exec.CommandContext(ctx, path, args...)
	command.Env = append(environment, "HOME="+m.root)
	return harness.MustRun(m, command)
}

func (m *machine) kubeadm(args ...string) {
	m.Helper()
	m.Log(m.run([]string{"PATH=/bin"}, os.Getenv("KUBEADM_BIN"), append([]string{"--rootfs=" + m.root}, args...)...))
}

// shell runs commands of a document on this node.
func (m *machine) shell(commands string) string {
	m.Helper()
	// The paths in the manifest are below the node's root too.
	const manifest = "/etc/kubernetes/etcd.yaml"
	commands = strings.ReplaceAll(commands, "--settings "+manifest, "--settings "+manifest+".rooted")
	commands = strings.ReplaceAll(commands, "etchedutl migrate --check",
		fmt.Sprintf("sed 's|=/|=%s/|' %s >%[2]s.rooted; etchedutl migrate --check", m.root, manifest))
	onNode := strings.NewReplacer("/etc/kubernetes", m.root+"/etc/kubernetes", "/var/lib/etcd", m.root+"/var/lib/etcd",
		"etchedutl", harness.Binary("etchedutl"), "kubectl", program("kubectl"))
	environment := []string{"PATH=" + os.Getenv("PATH"), "KUBECONFIG=" + m.root + "/etc/kubernetes/admin.conf"}
	return m.run(environment, "bash", "-e", "-o", "pipefail", "-c", onNode.Replace(commands))
}

func (m *machine) etcdctl(args ...string) string {
	m.Helper()
	pki := m.root + "/etc/kubernetes/pki/etcd/"
	return m.run(nil, harness.Binary("etcdctl"), append([]string{"--endpoints=https://" + m.address() + ":2379",
		"--dial-timeout=60s", "--command-timeout=60s",
		"--cacert=" + pki + "ca.crt", "--cert=" + pki + "peer.crt", "--key=" + pki + "peer.key"}, args...)...)
}

// registration is what kubeadm's configuration says about this node.
func (m *machine) registration() string {
	return fmt.Sprintf("nodeRegistration: {name: node-%d, criSocket: 'unix:///none'}\n", m.number)
}

// configure writes the configuration for `kubeadm init`, with these lines about the store.
func (m *machine) configure(store string) {
	m.write("/kubeadm.yaml", "apiVersion: kubeadm.k8s.io/v1beta4\nkind: InitConfiguration\n"+m.registration()+
		"localAPIEndpoint: {advertiseAddress: "+m.address()+"}\n"+
		"---\napiVersion: kubeadm.k8s.io/v1beta4\nkind: ClusterConfiguration\nkubernetesVersion: "+m.version+"\n"+
		"controlPlaneEndpoint: "+m.first.address()+":6443\n"+store)
}

// initialize makes a cluster with the ConfigMap that expectStore looks for.
func (m *machine) initialize(store string) {
	m.Helper()
	m.configure(store)
	m.kubeadm("init", "phase", "certs", "all", "--config=/kubeadm.yaml")
	m.kubeadm("init", "--config=/kubeadm.yaml", "--skip-phases=preflight,kubelet-start,wait-control-plane,upload-config,"+
		"upload-certs,mark-control-plane,bootstrap-token,kubelet-finalize,addon,show-join-command")
	// In place of wait-control-plane, which also asks the kubelet, the scheduler and the controller manager.
	m.await("/api/v1/namespaces/kube-system/pods/kube-apiserver-node-1")
	m.await("/readyz")
	for _, phase := range [][]string{{"upload-config", "all"}, {"mark-control-plane"}, {"bootstrap-token"}} {
		m.kubeadm(append([]string{"init", "--config=/kubeadm.yaml", "phase"}, phase...)...)
	}
	m.shell("kubectl -n kube-system create configmap sample --from-literal=color=red")
}

// await returns the object at a path of the apiserver, as soon as it is there.
func (m *machine) await(path string) (body string) {
	m.Helper()
	api := apiserverOf(m.first.root)
	harness.Within(m, startDeadline, path, func() bool {
		response, err := api.Ask(m.Context(), http.MethodGet, path, nil)
		body = string(response.Body)
		return err == nil && response.Code == http.StatusOK
	})
	return body
}

// join adds a second node. Its configuration says nothing about the store.
func (m *machine) join() *machine {
	m.Helper()
	second := newMachine(m.T, 2, m)
	for _, file := range []string{"admin.conf", "pki/ca.crt", "pki/ca.key", "pki/sa.key", "pki/sa.pub",
		"pki/front-proxy-ca.crt", "pki/front-proxy-ca.key", "pki/etcd/ca.crt", "pki/etcd/ca.key"} {
		second.write("/etc/kubernetes/"+file, string(need(os.ReadFile(m.root+"/etc/kubernetes/"+file))))
	}
	// A kubelet would get this file from the controller manager.
	second.configure("")
	second.kubeadm("init", "phase", "kubeconfig", "kubelet", "--config=/kubeadm.yaml")
	second.write("/join.yaml", "apiVersion: kubeadm.k8s.io/v1beta4\nkind: JoinConfiguration\n"+second.registration()+
		"controlPlane: {localAPIEndpoint: {advertiseAddress: "+second.address()+"}}\n"+
		"discovery: {file: {kubeConfigPath: /etc/kubernetes/admin.conf}}\n")
	second.kubeadm("join", "--config=/join.yaml", "--skip-phases=preflight,kubelet-start,kubelet-wait-bootstrap,wait-control-plane")
	return second
}

// upgrade writes all manifests again, from the configuration in the cluster.
func (m *machine) upgrade() {
	m.Helper()
	m.kubeadm("upgrade", "apply", m.version, "--yes", "--skip-phases=preflight,kubelet-config,addon")
}

func (m *machine) reset() {
	m.Helper()
	m.kubeadm("reset", "--force", "--skip-phases=preflight", "--cri-socket=unix:///none")
	require.NoDirExists(m, m.root+"/var/lib/etcd/member")
}

// expectStore checks which server this node runs, and that it has the data of the cluster.
func (m *machine) expectStore(kind harness.Kind) {
	m.Helper()
	require.Contains(m, m.await("/api/v1/namespaces/kube-system/configmaps/sample"), `"color":"red"`)
	require.Contains(m, m.etcdctl("get", "/registry/configmaps/kube-system/sample"), "color")
	file := need(os.ReadFile(m.root + "/var/lib/etcd/member/snap/db"))
	require.Equal(m, kind == harness.Etched, strings.HasPrefix(string(file), "redb"), "the file of %s", kind)
}
