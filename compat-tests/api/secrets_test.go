package api

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	. "etched.local/compat-tests/support/harness"
)

// marker is a part of every secret in these tests.
const marker = "73519846"

func TestNoPageOrLogShowsASecretFromTheSettings(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	service := Start(t, Etched)
	for _, source := range []string{"flags", "variables"} {
		t.Run(source, func(t *testing.T) {
			size := &pb.PutRequest{Key: []byte("/_etcd/registry/" + source + marker + "/_config/size"), Value: []byte("1")}
			_, err := pb.NewKVClient(service.Dial(t)).Put(t.Context(), size)
			require.NoError(t, err)
			log, credentials := filepath.Join(t.TempDir(), "log"), "http://user:"+marker+"@"
			env := []string{"ETCD_ROOT_PASSWORD=" + marker, "ETCHED_JOIN_SECRET=" + marker, "ETCD_MISTYPED_PASSWORD=" + marker}
			flags := []string{"--log-level=debug", "--log-outputs=stderr," + log, "--bcrypt-cost=4", "--discovery-endpoints=" + service.URL(),
				"--initial-advertise-peer-urls=http://<peer>", "--advertise-client-urls=" + credentials + "<client>"}
			for name, value := range map[string]string{
				"initial-cluster-token": marker, "discovery-token": source + marker, "discovery-user": "user:" + marker,
				"discovery-password": marker, "listen-metrics-urls": credentials + FreePort(t),
				"discovery-proxy": credentials + service.Client, "discovery": service.URL() + "/" + marker,
			} {
				if source == "flags" && name != "discovery" {
					flags = append(flags, "--"+name, value)
				} else {
					env = append(env, "ETCD_"+strings.ToUpper(strings.ReplaceAll(name, "-", "_"))+"="+value)
				}
			}
			s := StartIn(t, Etched, env, flags...)
			for _, path := range []string{"/debug/vars", "/debug/pprof/cmdline", "/metrics", "/health", "/readyz?verbose"} {
				assert.NotContains(t, Page(t, s.URL()+path), marker, path)
			}
			assert.NotContains(t, Page(t, "http://"+s.Peer+"/members"), marker)
			assert.Contains(t, Page(t, s.URL()+"/debug/vars"), "--log-level=debug")
			s.Stop(t)
			assert.NotContains(t, s.Log(), marker)
			assert.Len(t, s.Lines("starting an etcd server"), 1)
			info, err := os.Stat(log)
			require.NoError(t, err)
			assert.Equal(t, os.FileMode(0o600), info.Mode())
		})
	}
}

func TestNoErrorShowsASecretFromTheSettings(t *testing.T) {
	t.Parallel()
	NeedsEtched(t)
	fill := strings.NewReplacer("SECRET", marker, "UNUSED", FreePort(t)).Replace
	file := func(text string) string {
		path := filepath.Join(t.TempDir(), "config.yaml")
		// The timeout is refused too, so no server starts on the default ports.
		require.NoError(t, os.WriteFile(path, []byte(fill(text)+"\nelection-timeout: 1\n"), 0o600))
		return "--config-file=" + path
	}
	for _, line := range []string{
		"--listen-client-urls=http://user:SECRET@127.0.0.1",
		"--listen-client-urls=http://user:xSECRET/x@127.0.0.1:0",
		"--listen-client-urls=http://user:xSECRET,x@127.0.0.1:0",
		"--listen-client-urls=user:SECRET@127.0.0.1:0",
		"--listen-client-urls=http://user:SECRET@name:0",
		"--initial-cluster=default=http://user:xSECRET,x@127.0.0.1:0",
		"--initial-cluster-token SECRET unexpected",
		"--discovery=http://UNUSED/SECRET",
		"---discovery-password=SECRET",
		"grpc-proxy start --endpoints=http://user:SECRET@UNUSED --listen-addr=127.0.0.1:0 --metrics-addr=user:SECRET@nothing",
		"gateway start --endpoints=http://user:SECRET@UNUSED --listen-addr=127.0.0.1:nothing",
		file("initial-cluster-token: SECRET"),
		file("discovery-config: {client: {auth: {password: SECRET}}}"),
		file("discovery-config: {client: {auth: 'user:SECRET'}}"),
		file("initial-cluster-token: *SECRET"),
		file("initial-cluster-token: !SECRET !"),
	} {
		if strings.HasPrefix(line, "-") {
			line = "--listen-peer-urls=http://127.0.0.1:0 --listen-client-urls=http://127.0.0.1:0 --advertise-client-urls=http://UNUSED " + line
		}
		ctx, cancel := context.WithTimeout(t.Context(), Deadline)
		command := exec.CommandContext(ctx, Binary(string(Etched)), strings.Fields(fill(line))...)
		command.Dir = t.TempDir()
		output, err := command.CombinedOutput()
		assert.NoError(t, ctx.Err(), line)
		cancel()
		assert.Error(t, err, line)
		assert.NotEmpty(t, output, line)
		assert.NotContains(t, string(output), marker, line)
	}
}
