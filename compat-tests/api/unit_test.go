package api

import (
	"context"
	"crypto/sha256"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	. "etched.local/compat-tests/support/harness"
)

// The unit for systemd, and the sample of the file of settings that it reads.
const (
	unitFile   = "../../packaging/etched.service"
	unitName   = "etched.service"
	sampleFile = "../../packaging/etched.env"
)

var (
	unitCommand = regexp.MustCompile(`(?m)^ExecStart=(.+)$`)
	// A setting in the unit.
	unitSetting = regexp.MustCompile(`(?m)^Environment=(ETCD_\w+=.+)$`)
	// Settings of the sample: those that count as it is, and with them those that a reader may switch on.
	sampleSetting = regexp.MustCompile(`(?m)^(ETCD_\w+=.+)$`)
	sampleChoice  = regexp.MustCompile(`(?m)^#?(ETCD_\w+=.+)$`)
)

func TestThePackagedSettingsAreThoseOfAllReleases(t *testing.T) {
	const released = "40adf3011c20875be03d1b3e553b51630e00ad069c4287e5fd1480d78ddb4210"
	sample, err := os.ReadFile(sampleFile)
	require.NoError(t, err)
	require.Equal(t, released, fmt.Sprintf("%x", sha256.Sum256(sample)),
		"after any change of this file, dpkg stops the upgrade of each machine with its own settings, and asks a question")
}

func TestTheUnitServesWithTheSampleOfSettings(t *testing.T) {
	t.Parallel()
	client := serveUnit(t, newFolder(t), sampleSetting)
	writeAndRead(t, client, insecure.NewCredentials())
}

func TestTheUnitServesWithAllThatTheSampleOffers(t *testing.T) {
	t.Parallel()
	files, ca := newFolder(t), root("ca", p256())
	files.serverPair(ca.sign("server", p256()))
	files.authorities(ca)
	client := serveUnit(t, files, sampleChoice)
	writeAndRead(t, client, credentials.NewTLS(trusting(ca, ca.sign("client", p256()), 0)))
}

// serveUnit runs the unit's command with the settings of the sample that `which` finds, until the test ends. Addresses, ports
// and folders are replaced. It returns the address for clients.
func serveUnit(t *testing.T, files folder, which *regexp.Regexp) string {
	t.Helper()
	inside, peer, metrics := FreePort(t), FreePort(t), FreePort(t)
	_, port, _ := net.SplitHostPort(inside)
	here := strings.NewReplacer(
		"ExecStart=etched", "ExecStart="+Binary(string(Etched)), "/var/lib/etched", filepath.Join(files.path, "data"),
		"/etc/etched/server.crt", filepath.Join(files.path, "cert.pem"),
		"/etc/etched/server.key", filepath.Join(files.path, "key.pem"),
		"/etc/etched/ca.crt", filepath.Join(files.path, "ca.pem"),
		"10.0.0.5:2379", net.JoinHostPort("127.0.0.2", port),
		"127.0.0.1:2379", inside, "127.0.0.1:2380", peer, "127.0.0.1:2381", metrics)
	unit := here.Replace(string(need(os.ReadFile(unitFile))))
	sample := here.Replace(string(need(os.ReadFile(sampleFile))))
	var settings []string
	for _, found := range append(unitSetting.FindAllStringSubmatch(unit, -1), which.FindAllStringSubmatch(sample, -1)...) {
		settings = append(settings, found[1])
	}
	if len(settings) < 7 {
		t.Fatalf("the sample has these settings only: %q", settings)
	}

	// Nothing else is in the environment, as under systemd. Of two lines for one setting the last one counts there and here.
	awaitReady(t, strings.Fields(unitCommand.FindStringSubmatch(unit)[1]), settings)
	return inside
}

// writeAndRead puts a key and gets it.
func writeAndRead(t *testing.T, client string, identity credentials.TransportCredentials) {
	t.Helper()
	kv := pb.NewKVClient((&Server{Client: client}).Dial(t, grpc.WithTransportCredentials(identity)))
	ctx, cancel := context.WithTimeout(t.Context(), Deadline)
	defer cancel()
	if _, err := kv.Put(ctx, &pb.PutRequest{Key: []byte("color"), Value: []byte("red")}); err != nil {
		t.Fatal(err)
	}
	answer, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte("color")})
	if err != nil || len(answer.Kvs) != 1 || string(answer.Kvs[0].Value) != "red" {
		t.Errorf("%v %v", answer, err)
	}
}

// awaitReady runs a command until the test ends, and waits until it has told the init daemon that it serves.
func awaitReady(t *testing.T, words, environment []string) {
	t.Helper()
	socket := filepath.Join(t.TempDir(), "notify")
	daemon, err := net.ListenUnixgram("unixgram", &net.UnixAddr{Name: socket, Net: "unixgram"})
	require.NoError(t, err)
	defer daemon.Close()
	command := exec.Command(words[0], words[1:]...)
	command.Env = append(environment, "NOTIFY_SOCKET="+socket)
	Background(t, command)
	_ = daemon.SetReadDeadline(time.Now().Add(2 * Deadline))
	said := make([]byte, 100)
	length, err := daemon.Read(said)
	if err != nil || string(said[:length]) != "READY=1" {
		t.Fatalf("the init daemon was told %q: %v", said[:length], err)
	}
}

func TestSystemdKnowsAllThatTheUnitSays(t *testing.T) {
	t.Parallel()
	if _, err := exec.LookPath("systemd-analyze"); err != nil {
		t.Skip("[needs systemd-analyze]")
	}
	// It wants the program to be there.
	unit := strings.ReplaceAll(string(need(os.ReadFile(unitFile))), "ExecStart=etched", "ExecStart="+Binary(string(Etched)))
	output, err := exec.Command("systemd-analyze", "verify", newFolder(t).write(unitName, []byte(unit))).CombinedOutput()
	switch {
	case strings.Contains(string(output), unitName):
		t.Errorf("%s", output)
	case err != nil:
		t.Skipf("[needs systemd-analyze] it cannot look at units here: %v\n%s", err, output)
	}
}

// The server does not start if a setting has both a variable and a flag, and manifests such as kubeadm's have flags.
func TestTheImageSetsNoVariableOfTheServer(t *testing.T) {
	recipe, err := os.ReadFile("../../packaging/Containerfile")
	require.NoError(t, err)
	require.NotContains(t, string(recipe), "ENV ETCD_")
}
