package faults

// The scenarios that applications go through, and their tests. A play has four clusters at once: etcd and etched, with
// and without passwords.
//
//	ETCHED_FAULTS_LANGUAGES  some of python,java,node,rust,erlang; the client of the JSON gateway always plays

import (
	"cmp"
	"context"
	"crypto/tls"
	"fmt"
	"maps"
	"os"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etched.local/compat-tests/support/harness"
)

type scenario struct {
	row
	// isBrief is whether the fault is healed as soon as inject returns.
	isBrief bool
	// isHarmless is whether etched must keep all holdings, whatever etcd does.
	isHarmless    bool
	needsPassword bool
	// startsAlone is whether the target starts while it reaches no port of the others. It then takes itself for the only
	// survivor, and accepts calls that wait or go elsewhere on etcd (decision 0171). etched may lose any holding.
	startsAlone bool
}

func TestApplicationsSurviveFailuresAsOnEtcd(t *testing.T) {
	scenarios := applicationScenarios(t)
	for _, r := range rows() {
		// Each scenario has passwords, and applications set no deadlines.
		if !r.hasPassword && !r.hasNoDeadlines {
			scenarios = append(scenarios, scenario{row: r})
		}
	}
	runScenarios(t, scenarios, "applications", "python", "java", "node", "rust", "erlang")
}

// This selection needs no compiler for its clients, and leaves nothing to luck. A short log makes its snapshot cheap.
func TestScriptsKeepWorkingAsOnEtcd(t *testing.T) {
	snapshot := row{name: "snapshot", flags: shortLog, inject: missWrites(400, putMany(0)), heal: noHeal, confirm: hasSnapshot}
	runScenarios(t, []scenario{{row: snapshot.at(follower), isBrief: true}, defragmentation, rotation}, "scripts", "python", "node")
}

var (
	defragmentation = scenario{isBrief: true, isHarmless: true, row: row{name: "defragmentation",
		prepare: func(c *cluster) { writeMany(c, 100, putMany(10_000)) }, inject: defragmentAll, heal: noHeal}}
	rotation = scenario{isBrief: true, isHarmless: true, row: row{name: "certificate-rotation",
		setup: setup{hasTLS: true}, inject: rotateCertificates, heal: noHeal}}
)

// applicationScenarios are those that only applications go through.
func applicationScenarios(t *testing.T) []scenario {
	const simpleTTL, jwtTTL = 10 * time.Second, 30 * time.Second
	// With default settings, a leader keeps 5,000 entries. etched keeps more, while they have at most 16 MiB or twice the size
	// of the database. These transactions fill only the log.
	alwaysFalse := []clientv3.Cmp{clientv3.Compare(clientv3.Version("many"), "<", 0)}
	ballast := clientv3.OpTxn(alwaysFalse, []clientv3.Op{putMany(4000)}, nil)
	snapshot := row{name: "snapshot", inject: missWrites(6000, ballast), heal: noHeal, confirm: hasSnapshot}
	expiry := func(name, flag string, ttl time.Duration) scenario {
		inject := func(c *cluster) { outliveTokens(c, ttl) }
		return scenario{row: row{name: name, flags: []string{flag}, inject: inject, heal: noHeal}, isBrief: true, needsPassword: true}
	}
	key := newAuthority(t).Sign(t, "tokens").KeyFile
	return []scenario{
		{row: snapshot.at(follower), isBrief: true},
		{row: snapshot.at(leader), isBrief: true},
		{row: row{name: "staggered-restart", inject: startTargetFirst, heal: noHeal}, isBrief: true},
		{row: row{name: "rolling-restart", inject: restartInTurn, heal: noHeal}, isBrief: true},
		defragmentation,
		rotation,
		expiry("expired-token", fmt.Sprint("--auth-token-ttl=", simpleTTL.Seconds()), simpleTTL),
		expiry("expired-jwt", fmt.Sprintf("--auth-token=jwt,sign-method=ES256,priv-key=%s,ttl=%v", key, jwtTTL), jwtTTL),
		{row: row{name: "restart-alone", inject: restartAfter(isolate), heal: reconnect}, startsAlone: true},
	}
}

// runScenarios writes the table to the file `name`.md, and the logs to the directory `name`.
func runScenarios(t *testing.T, scenarios []scenario, name string, languages ...string) {
	harness.Needs(t, "namespaces", "ip", "tc", "nft", "nsenter", "$APPLICATIONS")
	harness.NeedsEtched(t)
	built := builtPrograms(t, languages...)
	createBridges(t)
	results := make([]*result, len(scenarios))
	permits := make(chan struct{}, envInt(t, "ETCHED_FAULTS_AT_ONCE", max(1, runtime.NumCPU()/2)))
	var wg sync.WaitGroup
	for i, s := range scenarios {
		permits <- struct{}{}
		wg.Go(func() {
			defer func() { <-permits }()
			t.Run(s.name, func(t *testing.T) {
				results[i] = &result{scenario: s}
				results[i].runUntilSettled(t, name, built)
			})
		})
	}
	wg.Wait()
	results = slices.DeleteFunc(results, func(r *result) bool { return r == nil || r.plays == 0 })
	require.NotEmpty(t, results, "no scenario was played")
	save(t, name+".md", applicationsTable(results))
}

// runUntilSettled repeats only the clusters that have a complaint. Luck loses a holding only on etched in at most a
// quarter of the plays, and a scenario has dozens of such holdings, so three plays would not be enough.
func (r *result) runUntilSettled(t *testing.T, directory string, built []builtProgram) {
	passwords := []bool{true, false}
	if r.scenario.needsPassword {
		passwords = passwords[:1]
	}
	for limit := envInt(t, "ETCHED_FAULTS_PLAYS", 6); r.plays < limit && len(passwords) > 0; {
		observed := runClusters(t, r.scenario, fmt.Sprint(directory, "/", r.scenario.name, "/", r.plays+1), built, passwords)
		if t.Failed() {
			return
		}
		r.add(observed[onEtcd], observed[onEtched])
		t.Logf("%d holdings were worse in each of %d plays", len(r.worse), r.plays)
		passwords = slices.DeleteFunc(passwords, func(hasPassword bool) bool {
			return !slices.ContainsFunc(r.worse, func(s fateKey) bool { return s.hasPassword == hasPassword })
		})
	}
	for _, s := range r.worse {
		t.Errorf("%v\n  etched: %v\n  etcd:   %v", s, r.ours[s], r.etcd[s])
	}
}

// runClusters returns the fates on each server.
func runClusters(t *testing.T, s scenario, directory string, built []builtProgram, passwords []bool) map[string]fates {
	programs := map[string]*program{}
	for _, b := range built {
		p, end := startProgram(t, b)
		defer end()
		programs[b.Name] = p
	}
	results, lockstep := map[string]fates{onEtcd: {}, onEtched: {}}, newBarrier(2*len(passwords))
	var mu sync.Mutex
	var wg sync.WaitGroup
	for _, hasPassword := range passwords {
		r, label := s.row, "anonymous"
		if hasPassword {
			withPassword := r.setup
			withPassword.hasPassword = true
			r, label = r.with(withPassword), "password"
		}
		r.name = directory + "/" + label
		for _, v := range variants[:2] {
			wg.Go(func() {
				defer lockstep.leave()
				t.Run(label+"/"+v.name, func(t *testing.T) {
					observed := s.play(startCluster(t, r, v, lockstep), programs)
					mu.Lock()
					defer mu.Unlock()
					maps.Copy(results[v.name], observed)
				})
			})
		}
	}
	wg.Wait()
	return results
}

func (s scenario) play(c *cluster, programs map[string]*program) fates {
	if s.prepare != nil {
		s.prepare(c)
	}
	c.lockstep.wait()
	c.chooseTarget(s.atLeader)
	applications := startApplications(c, programs)
	c.lockstep.wait()

	c.faultStart = time.Now()
	s.inject(c)
	if !s.isBrief {
		c.waitUntil(faultDuration)
	}
	s.heal(c)
	c.waitUntilAllServe()
	observed := applications.finish()
	if s.confirm != nil {
		s.confirm(c)
	}
	return observed
}

func putMany(size int) clientv3.Op { return clientv3.OpPut("many", strings.Repeat("x", size)) }

// missWrites is like fallBehind, with other writes.
func missWrites(count int, operation clientv3.Op) func(*cluster) {
	return func(c *cluster) {
		c.target.filterBothWays("iifname peers "+refuse, "oifname peers "+refuse)
		writeMany(c, count, operation)
		c.waitUntil(downtime)
		c.target.filter(pass)
	}
}

// writeMany waits for each response. Attempts that give up after a second would keep a slow cluster busy with repetitions.
func writeMany(c *cluster, count int, operation clientv3.Op) {
	write := func(ctx context.Context) error {
		_, err := c.members[1].admin.Do(ctx, operation)
		return err
	}
	c.must("the cluster accepts writes", write)
	failures := make([]error, 100)
	var writers sync.WaitGroup
	for writer := range failures {
		writers.Go(func() {
			for n := writer; n < count && failures[writer] == nil; n += len(failures) {
				failures[writer] = retry(c.t.Context(), func(context.Context) error { return write(c.t.Context()) })
			}
		})
	}
	writers.Wait()
	require.NoError(c.t, cmp.Or(failures...))
}

// startTargetFirst leaves the target without a quorum for longer than it takes to find that out, and for less than a lease.
func startTargetFirst(c *cluster) {
	kill(c.members...)
	c.target.start()
	c.waitUntil(4 * time.Second)
	startAll(c)
}

func restartInTurn(c *cluster) {
	for _, m := range c.members {
		m.stop()
		m.start()
		c.waitUntilAllServe()
	}
}

// isolate also blocks the client ports of the others, which the target asks when it reaches no peer.
func isolate(c *cluster) {
	for _, m := range c.others {
		m.filter(fmt.Sprintf("ip saddr { %s, %s } %s", c.target.address("peers"), c.target.address("clients"), drop))
	}
	c.target.filter(matchSenders(c.others...) + drop)
}

func defragmentAll(c *cluster) {
	c.must("the values are deleted and compacted", func(ctx context.Context) error {
		response, err := c.target.admin.Delete(ctx, "many")
		if err == nil {
			_, err = c.target.admin.Compact(ctx, response.Header.Revision, clientv3.WithCompactPhysical())
		}
		return ignoreError(err, rpctypes.ErrCompacted)
	})
	for _, m := range c.members {
		c.must(m.Name+" is defragmented", func(ctx context.Context) error {
			_, err := m.admin.Defragment(ctx, m.endpoint())
			return err
		})
	}
}

// rotateCertificates replaces the files of the running members, and waits until new connections get the new certificates.
func rotateCertificates(c *cluster) {
	dialer := tls.Dialer{Config: c.authority.Trusting(c.t, harness.Pair{})}
	for _, m := range c.members {
		inUse := m.certificate
		m.issueCertificate(c.authority)
		renewed, err := tls.LoadX509KeyPair(m.certificate.CertFile, m.certificate.KeyFile)
		require.NoError(c.t, err)
		require.NoError(c.t, os.Rename(m.certificate.KeyFile, inUse.KeyFile))
		require.NoError(c.t, os.Rename(m.certificate.CertFile, inUse.CertFile))
		c.must(m.Name+" shows its new certificate", func(ctx context.Context) error {
			connection, err := dialer.DialContext(ctx, "tcp", m.tlsEndpoint())
			if err != nil {
				return err
			}
			defer connection.Close()
			if served := connection.(*tls.Conn).ConnectionState().PeerCertificates[0]; !served.Equal(renewed.Leaf) {
				return fmt.Errorf("it shows number %v", served.SerialNumber)
			}
			return nil
		})
	}
}

// outliveTokens returns when a token has expired that is younger than those of the applications. Each use extends a simple
// token, so the test cannot poll for that.
func outliveTokens(c *cluster, ttl time.Duration) {
	client := newGatewayClient(c.t, c.target.ClientURL, c.user)
	var token string
	c.must("the test logs in", func(ctx context.Context) (err error) {
		token, err = client.login(ctx)
		return err
	})
	for deadline := time.Now().Add(stepDeadline); ; {
		time.Sleep(ttl + 2*time.Second)
		err := client.post(c.t.Context(), "kv/range", token, object{"key": []byte(observedKey)}, func(gatewayResponse) {})
		if err == errInvalidToken {
			return
		}
		require.True(c.t, time.Now().Before(deadline), "the token does not expire: %v", err)
	}
}
