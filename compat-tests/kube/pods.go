package kube

import (
	"context"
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

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etched.local/compat-tests/support/harness"
)

// podsMax is how many pods have an address.
const podsMax = 3

// memberDomain follows the name of a pod in its DNS name.
const memberDomain = "." + fullName + "-headless.default.svc.cluster.local"

// pods are the members that the chart describes. They run as processes, without a kubelet, in a network of the test:
//
//	StatefulSet, ConfigMap, Secrets ──> variables of the process, with the pod's address and folders
//	Services                        ──> names in /etc/hosts
//	Certificates                    ──> the files that cert-manager would make
type pods struct {
	*testing.T
	dir     string
	objects []Object
	running [podsMax]*daemon
	// values are what put has written.
	values []string
}

// withPods runs the body in a network where the names of the chart's services are known.
func withPods(t *testing.T, body func(p *pods)) {
	t.Helper()
	t.Parallel()
	renderChart(t) // skips the test here if there is no Helm
	harness.WithNames(t, func(*harness.Names) {
		p := &pods{T: t, dir: t.TempDir()}
		hosts := "127.0.0.1 localhost\n"
		for number := range podsMax {
			harness.AddAddress(t, number, podAddress(number))
			hosts += fmt.Sprintf("%s %s %s.default.svc\n", podAddress(number), podName(number)+memberDomain, fullName)
		}
		file := filepath.Join(p.dir, "hosts")
		require.NoError(t, os.WriteFile(file, []byte(hosts), 0o644))
		harness.ReplaceFile(t, file, "/etc/hosts")
		body(p)
	})
}

func podName(number int) string { return fmt.Sprintf("%s-%d", fullName, number) }

func podAddress(number int) string { return fmt.Sprintf("10.0.0.%d", number+1) }

// apply takes the chart with these values. It changes nothing in pods that run.
func (p *pods) apply(values ...string) {
	p.Helper()
	p.take(renderChart(p, values...))
}

// take makes these objects the current ones, and writes the files of their Secrets and Certificates.
func (p *pods) take(objects []Object) {
	p.Helper()
	p.objects = objects
	for _, object := range p.objects {
		if files, hasFiles := object["data"].(Object); hasFiles && textAt(object, "kind") == "Secret" {
			folder := p.secret(textAt(object, "metadata", "name"))
			require.NoError(p, os.MkdirAll(folder, 0o755))
			for name, text := range files {
				require.NoError(p, os.WriteFile(filepath.Join(folder, name), need(base64.StdEncoding.DecodeString(text.(string))), 0o644))
			}
		}
		folder := p.secret(textAt(object, "spec", "secretName"))
		if _, err := os.Stat(folder); textAt(object, "kind") == "Certificate" && err != nil {
			p.issue(object, folder)
		}
	}
}

func (p *pods) secret(name string) string { return filepath.Join(p.dir, "secrets", name) }

// issue makes the files of a Certificate. Each one has an authority of its own.
func (p *pods) issue(certificate Object, folder string) {
	p.Helper()
	var names []string
	listed, _ := at(certificate, "spec", "dnsNames").([]any)
	for _, name := range listed {
		names = append(names, name.(string))
	}
	authority := harness.NewAuthority(p)
	own := authority.Sign(p, "", names...)
	require.NoError(p, os.MkdirAll(folder, 0o755))
	for name, file := range map[string]string{"ca.crt": authority.File, "tls.crt": own.CertFile, "tls.key": own.KeyFile} {
		require.NoError(p, os.Symlink(file, filepath.Join(folder, name)))
	}
}

// start runs a member until the test ends.
func (p *pods) start(numbers ...int) {
	p.Helper()
	for _, number := range numbers {
		set := chosen(p, p.objects, "StatefulSet", fullName)
		require.Equal(p, []any{"etched"}, at(container(set), "command"))
		environment, _ := p.environment(set, podName(number), podAddress(number), p.volume(number))
		environment = append(environment, harness.NonrootVariables(p)...)
		p.running[number] = p.launch(podName(number), &daemon{program: harness.Binary("etched"), env: environment})
	}
}

// launch starts a process that ends with the test.
func (p *pods) launch(name string, one *daemon) *daemon {
	p.Helper()
	return one.launchFor(p, name)
}

// backUp starts the pod of the backup, and returns its process and the folder of its volume.
func (p *pods) backUp() (*daemon, string) {
	p.Helper()
	name := fullName + "-backup"
	folder := filepath.Join(p.dir, name)
	return p.launch(name, p.tool(chosen(p, p.objects, "Deployment", name), folder)), folder
}

// tool is the process of a pod that runs etchedutl. It is not started yet.
func (p *pods) tool(owner Object, data string) *daemon {
	p.Helper()
	environment, places := p.environment(owner, textAt(owner, "metadata", "name"), "127.0.0.1", data)
	var words []string
	for _, list := range []string{"command", "args"} {
		listed, _ := at(container(owner), list).([]any)
		for _, word := range listed {
			words = append(words, places.Replace(word.(string)))
		}
	}
	require.Equal(p, "etchedutl", words[0])
	return &daemon{program: harness.Binary("etchedutl"), flags: words[1:], env: environment}
}

// environment is what the container gets. The process has no file system and no network of its own, so its address and its
// folders stand in place of those that the chart names. The replacer does the same in other texts.
func (p *pods) environment(owner Object, name, address, data string) ([]string, *strings.Replacer) {
	p.Helper()
	places := []string{"0.0.0.0", address}
	for _, mount := range listAt(container(owner), "volumeMounts") {
		folder := data
		for _, volume := range listAt(owner, "spec", "template", "spec", "volumes") {
			if textAt(volume, "name") == textAt(mount, "name") && at(volume, "secret") != nil {
				folder = p.secret(textAt(volume, "secret", "secretName"))
			}
			if claim := textAt(volume, "persistentVolumeClaim", "claimName"); textAt(volume, "name") == textAt(mount, "name") && claim != "" {
				folder = filepath.Join(p.dir, claim)
			}
		}
		places = append(places, textAt(mount, "mountPath")+"/", folder+"/")
	}
	require.NoError(p, os.MkdirAll(data, 0o700))
	replacer := strings.NewReplacer(places...)
	var variables, references []string
	for _, variable := range listAt(container(owner), "env") {
		key, value := textAt(variable, "name"), textAt(variable, "value")
		if from, isReference := at(variable, "valueFrom").(Object); isReference {
			value = p.referenced(from, name)
		}
		value = strings.NewReplacer(references...).Replace(value)
		references = append(references, "$("+key+")", value)
		variables = append(variables, key+"="+replacer.Replace(value))
	}
	return variables, replacer
}

func (p *pods) volume(number int) string { return filepath.Join(p.dir, "data-"+podName(number)) }

// referenced is the value of a variable that stands in another object.
func (p *pods) referenced(from Object, pod string) string {
	p.Helper()
	if textAt(from, "fieldRef", "fieldPath") == "metadata.name" {
		return pod
	}
	for reference, place := range map[string][2]string{
		"configMapKeyRef": {"ConfigMap", "data"}, "secretKeyRef": {"Secret", "stringData"},
	} {
		if name := textAt(from, reference, "name"); name != "" {
			return textAt(chosen(p, p.objects, place[0], name), place[1], textAt(from, reference, "key"))
		}
	}
	p.Fatalf("a variable comes from %v", from)
	return ""
}

// awaitReady asks what the kubelet asks, until these members are ready.
func (p *pods) awaitReady(numbers ...int) {
	p.Helper()
	probe := at(container(chosen(p, p.objects, "StatefulSet", fullName)), "readinessProbe", "httpGet")
	require.Equal(p, "metrics", textAt(probe, "port"))
	kubelet := http.Client{Timeout: 5 * time.Second}
	for _, number := range numbers {
		harness.Within(p, Deadline, podName(number)+" is ready", func() bool {
			require.True(p, p.running[number].run.Alive(), "%s has ended", podName(number))
			answer, err := kubelet.Get("http://" + podAddress(number) + ":2381" + textAt(probe, "path"))
			if err != nil {
				return false
			}
			answer.Body.Close()
			return answer.StatusCode == http.StatusOK
		})
	}
}

// client talks to the service for clients. Without a name it does not log in.
func (p *pods) client(user, password string) *clientv3.Client {
	p.Helper()
	config := clientv3.Config{
		Endpoints: []string{"http://" + fullName + ".default.svc:2379"}, Username: user, Password: password, DialTimeout: Deadline,
	}
	if authority, err := os.ReadFile(filepath.Join(p.secret(fullName+"-client-tls"), "ca.crt")); err == nil {
		config.TLS = &tls.Config{RootCAs: x509.NewCertPool()}
		require.True(p, config.TLS.RootCAs.AppendCertsFromPEM(authority))
		config.Endpoints[0] = strings.Replace(config.Endpoints[0], "http:", "https:", 1)
	}
	return harness.NewClient(p, config)
}

// context ends at the deadline of one call.
func (p *pods) context() context.Context {
	ctx, cancel := context.WithTimeout(p.Context(), Deadline)
	p.Cleanup(cancel)
	return ctx
}

// put writes a value, and reads it together with all before it.
func (p *pods) put(client *clientv3.Client, value string) {
	p.Helper()
	_, err := client.Put(p.context(), value, value)
	require.NoError(p, err)
	p.values = append(p.values, value)
	answer, err := client.Get(p.context(), "", clientv3.WithPrefix())
	require.NoError(p, err)
	require.Len(p, answer.Kvs, len(p.values))
}
