package api

import (
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	. "etched.local/compat-tests/support/harness"
)

// Dashboards, alerts and jobs that defragment ask for it.
//
//test:timed
func TestTheSizeThatIsReportedFollowsWhatIsWritten(t *testing.T) {
	OnBoth(t, func(c *Case) {
		// A store may pack what repeats itself.
		value := make([]byte, 1024)
		random := rand.NewChaCha8([32]byte{1})
		const writes = 2000
		for number := range writes {
			_, _ = random.Read(value)
			Call(c, c.KV.Put, &pb.PutRequest{Key: []byte(fmt.Sprint("size", number)), Value: value})
		}
		Within(t, 2*time.Second, "a size with all that was written", func() bool {
			status := Call(c, c.Maintenance.Status, &pb.StatusRequest{})
			return status.DbSizeInUse >= writes*1024 && status.DbSize >= status.DbSizeInUse
		})
	})
}

func TestTheFileOfAUnixSocketGoesWithTheServer(t *testing.T) {
	socket := filepath.Join(t.TempDir(), "etcd.sock")
	server := Start(t, Etched)
	server.Stop(t)
	server.RestartWith(t, "--listen-client-urls", server.URL()+",unix://"+socket)
	if _, err := os.Stat(socket); err != nil {
		t.Fatal(err)
	}
	server.Stop(t)
	if _, err := os.Stat(socket); !os.IsNotExist(err) {
		t.Errorf("it stays: %v", err)
	}
}
