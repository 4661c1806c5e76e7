package kube

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"sigs.k8s.io/yaml"

	"etched.local/compat-tests/support/harness"
)

// release is the name under which tests install the chart. Its objects are called store-etcd.
const release, fullName = "store", "store-etcd"

// chartFolder is where the chart is in the repository.
func chartFolder() string {
	_, here, _, _ := runtime.Caller(0)
	return filepath.Join(filepath.Dir(here), "..", "..", "packaging", "helm", "etched")
}

// helm runs Helm with a home of its own. It says what it printed, and whether it succeeded.
func helm(t testing.TB, args ...string) (string, error) {
	t.Helper()
	path := os.Getenv("HELM_BIN")
	if path == "" {
		t.Skip("[needs micromamba]")
	}
	// The context of a Case has the deadline of one request, but Helm makes many, and a chart may generate keys.
	ctx, cancel := context.WithTimeout(context.Background(), startDeadline)
	defer cancel()
	command := exec.CommandContext(ctx, path, args...)
	command.Env = []string{"HOME=" + t.TempDir(), "KUBECONFIG=/dev/null"}
	stdout, stderr, code := harness.Execute(t, command)
	if ctx.Err() != nil {
		t.Fatalf("helm %v has not ended within %v: %s", args, startDeadline, stderr)
	}
	if code != 0 {
		return stderr, fmt.Errorf("exit status %d", code)
	}
	return stdout, nil
}

// settings are flags of Helm for values, `path=value` each. Whole flags stay as they are.
func settings(values ...string) []string {
	flags := []string{"--set=image.repository=example.com/etcd"}
	for _, value := range values {
		if !strings.HasPrefix(value, "--") {
			value = "--set=" + value
		}
		flags = append(flags, value)
	}
	return flags
}

// plainPeers is the opt-out from peer TLS.
const plainPeers = "auth.peer.secureTransport=false"

// helmTemplate renders the chart without Kubernetes. That requires a choice for the peers, which the values can override.
func helmTemplate(t testing.TB, values ...string) (string, error) {
	t.Helper()
	return helm(t, append([]string{"template", release, chartFolder(), "--set=" + plainPeers}, settings(values...)...)...)
}

// renderChart gives the objects that the chart has with these values.
func renderChart(t testing.TB, values ...string) []Object {
	t.Helper()
	text, err := helmTemplate(t, values...)
	require.NoError(t, err, "%v: %s", values, text)
	return parseObjects(t, text)
}

func parseObjects(t testing.TB, text string) []Object {
	t.Helper()
	var objects []Object
	for document := range strings.SplitSeq(text, "\n---\n") {
		var object Object
		require.NoError(t, yaml.Unmarshal([]byte(document), &object), document)
		if object != nil {
			objects = append(objects, object)
		}
	}
	return objects
}

// chosen is the object of this kind and name.
func chosen(t testing.TB, objects []Object, kind, name string) Object {
	t.Helper()
	for _, object := range objects {
		if textAt(object, "kind") == kind && textAt(object, "metadata", "name") == name {
			return object
		}
	}
	t.Fatalf("the chart has no %s %s", kind, name)
	return nil
}

// listAt is a field that is a list of objects.
func listAt(object any, path ...string) []Object {
	items, _ := at(object, path...).([]any)
	objects := make([]Object, len(items))
	for i, item := range items {
		objects[i], _ = item.(Object)
	}
	return objects
}

// container is the server's container in a StatefulSet.
func container(set Object) Object { return listAt(set, "spec", "template", "spec", "containers")[0] }

// variable is the value of a variable that the server gets from a ConfigMap.
func variable(t testing.TB, objects []Object, name string) string {
	t.Helper()
	for _, variable := range listAt(container(chosen(t, objects, "StatefulSet", fullName)), "env") {
		if textAt(variable, "name") == name {
			from := at(variable, "valueFrom", "configMapKeyRef")
			return textAt(chosen(t, objects, "ConfigMap", textAt(from, "name")), "data", textAt(from, "key"))
		}
	}
	return ""
}
