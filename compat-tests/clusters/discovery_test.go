package clusters

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	. "etched.local/compat-tests/support/harness"
)

const registry = "/_etcd/registry/"

func TestMembersFindEachOtherByWayOfAnotherCluster(t *testing.T) {
	t.Parallel()
	for _, kind := range []Kind{Etcd, Etched} {
		service := Start(t, kind)
		c := client(t, service)
		each(t, func(t *testing.T, kinds []Kind) {
			token := fmt.Sprint(kinds)
			if _, err := c.Put(soon(t), registry+token+"/_config/size", "3"); err != nil {
				t.Fatal(err)
			}
			flags := []string{"--discovery-endpoints=http://" + FreePort(t) + "," + service.URL(),
				"--discovery-token=" + token, "--discovery-dial-timeout=1s", "--discovery-request-timeout=4s"}
			cluster := Discover(t, kinds, flags...)
			members := cluster.Members
			for number, s := range members {
				put(t, client(t, s), fmt.Sprint("k", number), "v")
			}
			sameHash(t, members)
			answer, err := c.Get(soon(t), registry+token+"/members", clientv3.WithPrefix())
			if err != nil || len(answer.Kvs) != 3 {
				t.Fatal(answer, err)
			}
			found := map[string]string{}
			for _, pair := range answer.Kvs {
				found[filepath.Base(string(pair.Key))] = string(pair.Value)
			}
			for number, s := range members {
				want := fmt.Sprintf("m%d=%s", number, s.PeerURL())
				if got := found[fmt.Sprintf("%x", id(t, s))]; got != want {
					t.Errorf("%s registered as %q, want %q", s.Kind, got, want)
				}
			}
			for _, late := range []Kind{Etcd, Etched} {
				log := cluster.Prepare(t, late).Refused(t)
				if !strings.Contains(log, "failed to join discovery cluster (discovery: cluster is full)") {
					t.Errorf("%s did not say why:\n%s", late, log)
				}
			}
			members[0].Stop(t)
			members[0].Restart(t)
			if !strings.Contains(members[0].Log(), "discovery token is ignored") {
				t.Errorf("%s did not say that it needs no discovery", members[0].Kind)
			}
			sameHash(t, members)
		})
	}
}

func TestADiscoveredMemberStartsWithoutDataOnlyUntilItHasServed(t *testing.T) {
	t.Parallel()
	service := Start(t, Etched)
	c := client(t, service)
	put(t, c, registry+"late/_config/size", "3")
	members := PrepareCluster(t, []Kind{Etched, Etcd, Etched},
		"--discovery-endpoints="+service.URL(), "--discovery-token=late").Members
	late := members[0]
	late.Launch(t)
	Within(t, 20*time.Second, "its registration", func() bool {
		answer, err := c.Get(soon(t), registry+"late/members", clientv3.WithPrefix())
		return err == nil && len(answer.Kvs) == 1
	})
	late.Stop(t)
	Find(t, members[1:])
	late.Restart(t)
	put(t, client(t, late), "k", "v")
	sameMembers(t, members)

	late.Kill()
	require.NoError(t, os.RemoveAll(late.DataDir))
	require.Contains(t, late.Refused(t), "has already been bootstrapped")
	// The next start is refused too, although only etcd answers, and has no quorum.
	members[2].Kill()
	require.Contains(t, late.Refused(t), "has already been bootstrapped")
}

func TestDiscoveryGoesOverTLSAndWithAUser(t *testing.T) {
	t.Parallel()
	secured := FreePort(t)
	// A member of etcd gives its login two seconds.
	service := Start(t, Etcd, "--bcrypt-cost=4", "--auto-tls", "--listen-client-urls=http://<client>,https://"+secured)
	made := filepath.Join(service.DataDir, "fixtures", "client")
	cert, key := filepath.Join(made, "cert.pem"), filepath.Join(made, "key.pem")
	ways := [][]string{
		{"--discovery-endpoints=https://" + secured, "--discovery-insecure-skip-tls-verify"},
		{"--discovery-endpoints=" + secured, "--discovery-insecure-transport=false", "--discovery-cacert=" + cert,
			"--discovery-cert=" + cert, "--discovery-key=" + key},
	}
	token := func(kind Kind, way int) string { return fmt.Sprint(kind, way) }
	c := client(t, service)
	for _, kind := range []Kind{Etcd, Etched} {
		for way := range ways {
			if _, err := c.Put(soon(t), registry+token(kind, way)+"/_config/size", "1"); err != nil {
				t.Fatal(err)
			}
		}
	}
	enableAuthWithRoot(t, service)
	for _, kind := range []Kind{Etcd, Etched} {
		for number, way := range ways {
			flags := append([]string{"--discovery-token=" + token(kind, number),
				"--discovery-user=root", "--discovery-password=secret"}, way...)
			put(t, client(t, Discover(t, []Kind{kind}, flags...).Members[0]), "k", "v")
		}
	}
}

func TestAMemberThatWaitsForOthersEndsBySignal(t *testing.T) {
	t.Parallel()
	service := Start(t, Etched)
	c := client(t, service)
	for _, kind := range []Kind{Etcd, Etched} {
		token := registry + string(kind)
		if _, err := c.Put(soon(t), token+"/_config/size", "2"); err != nil {
			t.Fatal(err)
		}
		member := StartInVain(t, kind, "--discovery-endpoints="+service.URL(), "--discovery-token="+string(kind))
		Within(t, 20*time.Second, "its registration", func() bool {
			answer, err := c.Get(soon(t), token+"/members", clientv3.WithPrefix())
			return err == nil && len(answer.Kvs) == 1
		})
		member.Stop(t)
	}
}

func TestAMemberThatWaitsForItsDirectoryEndsBySignal(t *testing.T) {
	t.Parallel()
	for _, kind := range []Kind{Etcd, Etched} {
		s := Start(t, kind)
		put(t, client(t, s), "k", "v")
		second := StartInVain(t, kind, "--data-dir="+s.DataDir)
		Within(t, 30*time.Second, "its wait", func() bool {
			return strings.Contains(second.Log(), "db file is flocked by another process")
		})
		second.Stop(t)
		put(t, client(t, s), "k", "w")
	}
}
