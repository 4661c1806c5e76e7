// Command load puts a server under a load and prints, as one JSON object, what came of it.
//
//	load COMMAND -endpoint HOST:PORT,... [-pid SERVER,...] [flags]      load COMMAND -h lists the flags
//
//	put get txn compare    one key a request, closed loop or at an offered rate
//	fill                   every key once, or many in one Txn with -batch
//	page pages all stream keysonly countonly      reading many keys
//	watch resume           events
//	watch-delay            the delay of events that share their connection with large lists
//	progress               requests for progress, as an apiserver makes them, beside puts
//	keepalive expire       leases
//	compact defrag churn   upkeep of the store under a load
//	overwrite quota shrink the size of the store's file
//	learner joined         adds a learner; waits until it has all keys
//	kill freeze stop       what clients at the followers see when the leader gets such a signal
//	stall                  what becomes of writes while the leader's disk stops, or after that
//	leader                 which of the endpoints is the leader's
//	arrive                 waits until a member has all keys by itself
//	kubernetes             guarded writes of objects, with reads, watches and compactions, as apiservers make them
//
// Loads of many clients, of which what the server loses is counted with -losses:
//
//	connect mixed beside         connections, idle and busy; small requests; small ones beside large ranges
//	filters behind slow restart  watchers with filters, from old revisions, beside a slow one, through a restart
//	hold lock election           leases of one client; turns at a lock and in an election
//	logins permissions           passwords, and roles with many ranges
//	quiet flood                  a quiet client, and the process that floods its member meanwhile
//
// The same program drives both servers, so its own cost is the same for both; it is told beside the
// server's. Keys come from a seeded generator, values are random bytes. A command has one or more
// parts (such as before and during), each measured by itself: latencies, the server's processor time
// and memory from /proc, the program's own processor time. With an offered rate a latency counts from
// the moment the request was due, so a server that stops for a while shows it in every request that
// became due meanwhile. An answer that is wrong is an error like one that fails. Of a cluster, connections
// go to the members in turn, the leader's first, and the figures of all members are added up.
//
//	load stallable SERVER [flags of the server]      becomes a server for stall, which asks before each sync
//	load certificates FOLDER                         writes the files for servers with TLS, and for -certificates
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"syscall"
	"time"
)

// settings are the flags, which all commands share.
type settings struct {
	endpoint, dataDir, prefix           string
	endpoints                           []string
	pids                                processes
	clients, connections, batch         int
	total, keys, first, seed            int64
	keySize, valueSize                  int
	rate, seconds                       float64
	serializable, distinct              bool
	limit, pageEvery, watchers, streams int
	history, revision                   int64
	at                                  int
	stall, deadline                     time.Duration
	members                             string
	losses, compact, text, watchCache   bool
	ranges, ttl                         int64
	podBytes                            int
	certificates, flood, peer           string
}

// report is what is printed.
type report struct {
	Command string             `json:"command"`
	Parts   []part             `json:"parts"`
	Values  map[string]float64 `json:"values,omitempty"`
	Curve   []sample           `json:"curve,omitempty"`
	Notes   []string           `json:"notes,omitempty"`
}

var commands = map[string]func(context.Context, *bench) error{
	"put": runPut, "get": runGet, "txn": runTxn, "compare": runCompare, "fill": runFill,
	"page": runPage, "pages": runPages, "all": runAll, "stream": runStream,
	"keysonly": runKeysOnly, "countonly": runCountOnly,
	"watch": runWatch, "resume": runResume, "progress": runProgress, "watch-delay": runWatchDelay,
	"keepalive": runKeepAlive, "expire": runExpire,
	"compact": runCompact, "defrag": runDefragment, "churn": runChurn,
	"overwrite": runOverwrite, "quota": runQuota, "shrink": runShrink, "learner": runLearner, "joined": runJoined,
	"kill": loseLeader(syscall.SIGKILL), "freeze": loseLeader(syscall.SIGSTOP), "stop": loseLeader(syscall.SIGTERM),
	"stall": runStall, "leader": runLeader, "arrive": runArrive,
	"connect": runConnect, "mixed": runMixed, "beside": runBeside,
	"filters": runFilters, "behind": runBehind, "slow": runSlow, "restart": runRestart,
	"hold": runHold, "lock": runLock, "election": runElection,
	"logins": runLogins, "permissions": runPermissions,
	"kubernetes": runKubernetes, "quiet": runQuiet, "flood": runFlood,
}

func main() {
	if err := run(); err != nil {
		fmt.Fprintln(os.Stderr, "load:", err)
		os.Exit(1)
	}
}

func run() error {
	if len(os.Args) > 2 && os.Args[1] == stallableCommand {
		return becomeStallable(os.Args[2:])
	}
	if len(os.Args) > 2 && os.Args[1] == keepCommand {
		return keep(os.Args[2])
	}
	if len(os.Args) > 2 && os.Args[1] == certificatesCommand {
		return writeCertificates(os.Args[2])
	}
	if len(os.Args) < 2 || commands[os.Args[1]] == nil {
		return fmt.Errorf("want a command, one of %s", strings.Join(slices.Sorted(maps.Keys(commands)), " "))
	}
	s, err := parse(os.Args[1], os.Args[2:])
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(context.Background(), s.deadline)
	defer cancel()
	b := newBench(s)
	defer b.close()
	if s.certificates != "" {
		if err := useCertificates(s.certificates); err != nil {
			return err
		}
	}
	if err := b.connect(); err != nil {
		return err
	}
	b.report.Command = os.Args[1]
	if err := commands[os.Args[1]](ctx, b); err != nil {
		return err
	}
	if err := json.NewEncoder(os.Stdout).Encode(b.report); err != nil {
		return err
	}
	for _, p := range b.report.Parts {
		if p.Errors > 0 {
			return fmt.Errorf("%s: %d of %d failed, the first: %s",
				p.Name, p.Errors, p.Operations+p.Errors, p.FirstError)
		}
	}
	return nil
}

func parse(command string, words []string) (*settings, error) {
	s := &settings{}
	f := flag.NewFlagSet(command, flag.ContinueOnError)
	f.StringVar(&s.endpoint, "endpoint", "127.0.0.1:2379", "host:port of the server; of each member, with commas between them")
	f.Var(&s.pids, "pid", "the server's process, to be measured, or each member's")
	f.StringVar(&s.dataDir, "data-dir", "", "churn: the server's folder, to be measured")
	f.IntVar(&s.clients, "clients", 100, "requests under way at a time")
	f.IntVar(&s.connections, "conns", 10, "connections that the clients share")
	f.Int64Var(&s.total, "total", 0, "requests; 0 for as many as -seconds allow")
	f.Float64Var(&s.seconds, "seconds", 5, "how long each part takes, where no total says it")
	f.Float64Var(&s.rate, "rate", 0, "offered requests a second; 0 for as many as the server answers")
	f.Int64Var(&s.keys, "keys", 100_000, "keys numbered from -first")
	f.Int64Var(&s.first, "first", 0, "number of the first key")
	f.StringVar(&s.prefix, "prefix", "key", "what the keys begin with")
	f.IntVar(&s.keySize, "key-size", 32, "bytes of a key")
	f.IntVar(&s.valueSize, "value-size", 256, "bytes of a value")
	f.Int64Var(&s.seed, "seed", 1, "of the order of the keys and of the values")
	f.IntVar(&s.batch, "batch", 1, "fill: puts in one transaction")
	f.BoolVar(&s.serializable, "serializable", false, "read what the server has, without asking for a quorum")
	f.IntVar(&s.limit, "limit", 500, "page, pages: keys of a page")
	f.IntVar(&s.pageEvery, "every", 1, "pages: read each n-th page only")
	f.Int64Var(&s.revision, "revision", 0, "pages: the revision read; 0 for the newest")
	f.IntVar(&s.watchers, "watchers", 1000, "watchers")
	f.IntVar(&s.streams, "streams", 100, "streams that the watchers share")
	f.BoolVar(&s.distinct, "distinct", false, "watch: each watcher has a key of its own")
	f.Int64Var(&s.history, "history", 100_000, "resume: revisions that the watchers are behind")
	f.IntVar(&s.at, "at", 0, "expire: seconds from now when all leases end; 0 for enough to grant them")
	f.DurationVar(&s.stall, "for", 0, "stall: how long the disk stops; 0 for good")
	f.StringVar(&s.members, "members", "", "which members of a cluster have the clients: leader, followers, or all")
	f.BoolVar(&s.losses, "losses", false, "count what fails or gets lost, instead of failing")
	f.BoolVar(&s.compact, "compact", false, "watch: compact the history again and again")
	f.Int64Var(&s.ranges, "ranges", 1000, "permissions: ranges of the role")
	f.Int64Var(&s.ttl, "ttl", 15, "hold: seconds that a lease lives without a renewal")
	f.StringVar(&s.certificates, "certificates", "", "the folder with the files for mutual TLS")
	f.StringVar(&s.flood, "flood", "all", "quiet, flood: small, large, lists, compares, or all together")
	f.StringVar(&s.peer, "peer", "", "learner: its peer URL; joined: the endpoint of another member")
	f.BoolVar(&s.text, "text", false, "fill: the values are text, like objects of Kubernetes")
	f.BoolVar(&s.watchCache, "watch-cache", false, "kubernetes: as in 1.38, watches have no prev_kv, and reads wait for them")
	f.IntVar(&s.podBytes, "pod-bytes", 4000, "kubernetes: the size of a pod")
	f.DurationVar(&s.deadline, "deadline", 10*time.Minute, "when all of it is given up")
	if err := f.Parse(words); err != nil {
		return nil, err
	}
	s.endpoints = strings.Split(s.endpoint, ",")
	if f.NArg() > 0 {
		return nil, fmt.Errorf("%q is no flag", f.Arg(0))
	}
	if s.clients < 1 || s.connections < 1 || s.keys < 1 || s.keySize < len(s.prefix)+12 || s.valueSize < 8 {
		return nil, fmt.Errorf("clients, connections and keys are at least 1, a key has room for its prefix " +
			"and number, a value for 8 bytes")
	}
	return s, nil
}
