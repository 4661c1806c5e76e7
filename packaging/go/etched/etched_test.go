package etched_test

import (
	"fmt"
	"net"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etched.local/etched"
)

func connect(t *testing.T, url string) *clientv3.Client {
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{url}})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = client.Close() })
	return client
}

func TestEachTestHasAnEmptyServer(t *testing.T) {
	for range 2 {
		client := connect(t, etched.Start(t))
		before, err := client.Get(t.Context(), "key")
		if err != nil || before.Count != 0 {
			t.Fatal(before, err)
		}
		if _, err := client.Put(t.Context(), "key", "value"); err != nil {
			t.Fatal(err)
		}
	}
}

func TestTheServerTellsClientsItsRealPort(t *testing.T) {
	url := etched.Start(t, "--name=alice")
	client := connect(t, url)
	if err := client.Sync(t.Context()); err != nil {
		t.Fatal(err)
	}
	if endpoints := client.Endpoints(); len(endpoints) != 1 || endpoints[0] != url {
		t.Fatalf("the server is at %s, but tells clients %s", url, endpoints)
	}
}

// inOtherProcess runs this test again in a process of its own, where it runs only the body. It returns what that printed.
func inOtherProcess(t *testing.T, body func()) string {
	if os.Getenv("ETCHED_TEST_BODY") != "" {
		body()
		t.SkipNow()
	}
	other := exec.Command(os.Args[0], "-test.run=^"+t.Name()+"$", "-test.timeout=30s")
	other.Env = append(os.Environ(), "ETCHED_TEST_BODY=1", "TMPDIR="+t.TempDir())
	printed, _ := other.CombinedOutput()
	return string(printed)
}

func TestAFlagThatWouldHideThePortIsRefused(t *testing.T) {
	printed := inOtherProcess(t, func() { etched.Start(t, "--log-level=error") })
	if !strings.Contains(printed, "--log-level=error is not possible here") {
		t.Fatal(printed)
	}
}

func TestTheServerEndsWithATestThatRunsNoCleanup(t *testing.T) {
	expectEndWithTest(t, func() {})
}

func TestTheWatchdogEndsTheServerWhereTheSystemDoesNot(t *testing.T) {
	expectEndWithTest(t, etched.UseWatchdog)
}

func expectEndWithTest(t *testing.T, prepare func()) {
	url := inOtherProcess(t, func() {
		prepare()
		fmt.Print(etched.Start(t))
		os.Exit(1)
	})
	address, isURL := strings.CutPrefix(url, "http://")
	if !isURL {
		t.Fatal(url)
	}
	for began := time.Now(); time.Since(began) < 30*time.Second; time.Sleep(10 * time.Millisecond) {
		connection, err := net.Dial("tcp", address)
		if err != nil {
			return
		}
		_ = connection.Close()
	}
	t.Fatalf("the server at %s still runs", url)
}
