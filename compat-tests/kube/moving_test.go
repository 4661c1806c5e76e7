package kube

import (
	"fmt"
	"net/http"
	"strconv"
	"testing"
	"time"

	"go.etcd.io/etcd/client/v3"

	"etched.local/compat-tests/support/harness"
)

// moving is a case whose store moves, and which says when (`-v` prints it).
type moving struct {
	*Case
	began time.Time
}

func (c *moving) tell(format string, args ...any) {
	c.Helper()
	c.Logf("%6.2f s  %s", time.Since(c.began).Seconds(), fmt.Sprintf(format, args...))
}

// move ends the store and has the other server go on with what it left, under the same address.
func (c *moving) move() {
	c.Helper()
	s, from, began := c.Store, c.Store.Kind, time.Now()
	s.Stop(c)
	ended := time.Now()
	if s.Kind == harness.Etcd {
		s.Kind = harness.Etched // takes the directory over
	} else {
		s.ConvertToEtcd(c)
	}
	s.Restart(c)
	c.tell("%s ended after %.2f s, %s served %.2f s later", from, ended.Sub(began).Seconds(), s.Kind, time.Since(ended).Seconds())
}

//test:long
func TestAnApiserverGoesOnWhileItsStoreMovesToTheOtherServerAndBack(t *testing.T) {
	harness.NeedsEtched(t)
	options := Options{Flags: []string{"--request-timeout=10s"}}
	OnOwn(t, options, func(on *Case) {
		on.AwaitPeers()
		c := &moving{on, time.Now()}
		version := c.List(c.ConfigMaps()).Metadata.ResourceVersion
		w := c.StartWriters()
		witness := c.StartWitness(c.Apiserver(), version)
		c.AwaitWrites(w, writesBetweenKills)
		for range 2 {
			c.move()
			c.AwaitWrites(w, writesBetweenKills)
			c.tell("%d writes acknowledged, %d events watched", w.acknowledged(), witness.seen())
		}
		c.Apiserver().AwaitReady(c)
		w.stop()
		c.ExpectAcknowledged(w)
		c.Must(http.StatusCreated, http.MethodPost, c.ConfigMaps(), configMap("last", "1"))
		c.ExpectWitnessed(witness, w)
		if witness.relists != 0 {
			c.Errorf("the watch had to list %d times: its version was not there any more", witness.relists)
		}
		c.tell("%d writes acknowledged, %d events watched, each creation once", w.acknowledged(), witness.seen())
		witness.cancel()
		for range 2 {
			c.moveWhileTheApiserverIsAway()
		}
		c.ForgiveComplaints() // the store was gone
		c.Set(resources[0], "last", "2")
		c.List(c.ConfigMaps())
	})
}

// moveWhileTheApiserverIsAway expects every object at the version it had, in the store and by the next apiserver.
func (c *moving) moveWhileTheApiserverIsAway() {
	c.Helper()
	before := c.versions()
	c.Apiserver().Stop(c)
	stored, revision := c.stored()
	hash := c.hash(revision)
	c.tellObjects(before, hash, revision)
	c.move()
	after, _ := c.stored()
	c.sameVersions("stored", stored, after)
	if now := c.hash(revision); now != hash {
		c.Errorf("the hash at revision %d was %d and is %d", revision, hash, now)
	}
	c.Apiserver().Start(c)
	listed := c.versions()
	c.sameVersions("listed", before, listed)
	c.tellObjects(listed, c.hash(revision), revision)
}

// hash of all keys and revisions up to this one, by the store.
func (c *moving) hash(revision int64) uint32 {
	c.Helper()
	return need(c.StoreClient().HashKV(c.Context(), c.Store.Client, revision)).Hash
}

func (c *moving) tellObjects(versions map[string]string, hash uint32, revision int64) {
	c.Helper()
	c.tell("%s: %d objects, hash %d at revision %d; versions: kube-system %s, cluster-admin %s, last %s",
		c.Store.Kind, len(versions), hash, revision, versions["/api/v1/namespaces /kube-system"],
		versions["/apis/rbac.authorization.k8s.io/v1/clusterroles /cluster-admin"], versions["/api/v1/configmaps "+c.Namespace+"/last"])
}

func (c *Case) sameVersions(what string, before, after map[string]string) {
	c.Helper()
	if len(before) < 50 {
		c.Errorf("only %d objects are %s", len(before), what)
	}
	for name, version := range before {
		if after[name] != version {
			c.Errorf("%s is %s with version %q, before the move with %q", name, what, after[name], version)
		}
	}
	for name := range after {
		if before[name] == "" {
			c.Errorf("%s is %s after the move only", name, what)
		}
	}
}

// versions are those of all objects of kinds that an apiserver does not write by itself while it starts.
func (c *Case) versions() map[string]string {
	c.Helper()
	found := map[string]string{}
	for _, path := range []string{
		"/api/v1/configmaps", "/api/v1/namespaces", "/api/v1/secrets", "/apis/apps/v1/deployments",
		"/apis/rbac.authorization.k8s.io/v1/clusterroles", "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings",
		"/apis/rbac.authorization.k8s.io/v1/roles", "/apis/scheduling.k8s.io/v1/priorityclasses",
	} {
		for _, item := range c.List(path).Items {
			found[path+" "+item.Metadata.Namespace+"/"+item.Metadata.Name] = item.Metadata.ResourceVersion
		}
	}
	return found
}

// stored returns every key of the store with its mod revision, which is the resource version of the API, and the revision of the
// store. There must be no writes at the same time.
func (c *Case) stored() (map[string]string, int64) {
	c.Helper()
	found := map[string]string{}
	answer := need(c.StoreClient().Get(c.Context(), defaultPrefix, clientv3.WithPrefix(), clientv3.WithKeysOnly()))
	for _, kv := range answer.Kvs {
		found[string(kv.Key)] = strconv.FormatInt(kv.ModRevision, 10)
	}
	return found, answer.Header.Revision
}
