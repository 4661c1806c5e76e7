// Command machines measures etched beside etcd on a cloud disk, and with the largest store. `cargo xtask bench` runs it.
//
//	machines cloud   [flags]   a throttled disk, a cold page cache, slow syncs, sustained updates; needs root
//	machines largest [flags]   30 GB on one member, and the replacement of one of three members
//
// The servers run one after the other, on values that do not compress. The command fails if a call to etched fails.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"regexp"
	"syscall"
	"time"

	"etched.local/compat-tests/support/disks"
)

// run is one benchmark on one server.
type run struct {
	ctx     context.Context
	server  string
	program string
	// directory is empty at first.
	directory string
	scale     float64
	// rate is a factor for the writes a second.
	rate float64
	// period is the duration of a phase that has no end of its own.
	period time.Duration
	// available is the free space before the first server ran.
	available float64
	table     *table
	// skipped matches the names of the phases that are left out.
	skipped   *regexp.Regexp
	mapsCache bool
	// evictsCache is whether each maintenance task starts with an empty page cache.
	evictsCache bool
	// snapshotTime is the time after which a download is given up.
	snapshotTime time.Duration
	// sustainedRate is the updates a second that the sustained phase offers to each server.
	sustainedRate float64
}

type benchmark struct {
	measure func(*run) error
	// diskBytes is the space that it needs at scale 1, in addition to logBytes.
	diskBytes float64
}

// logBytes is the space for the logs of all members.
const logBytes = 1.5e9

var benchmarks = map[string]benchmark{
	"cloud":   {cloud, 4 * cloudBytes},
	"largest": {largest, 3.3 * largestBytes},
}

func main() {
	disks.BecomeIfAsked()
	if err := compare(os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func compare(args []string) error {
	flags := flag.NewFlagSet("machines", flag.ExitOnError)
	programs := map[string]*string{
		"etched": flags.String("etched", "", "the program; without it, this server is left out"),
		"etcd":   flags.String("etcd", "", "the program; without it, this server is left out"),
	}
	parent := flags.String("directory", os.TempDir(), "a directory on the disk to measure")
	scale := flags.Float64("scale", 1, "a factor for the size of the data")
	rate := flags.Float64("rate", 1, "a factor for the writes a second")
	seconds := flags.Uint("seconds", 60, "the duration of the phase after a compaction; other phases take a part or a multiple of it")
	skip := flags.String("skip", "^$", "a regular expression for the phases to leave out")
	mapsCache := flags.Bool("map-cache", false, "map the cached pages of etched's file during the first list of cloud")
	evictsCache := flags.Bool("cold-cache", false, "empty the page cache before the compaction, the snapshot and the defragmentation of cloud")
	snapshotTime := flags.Duration("snapshot-time", time.Hour, "end the download of the snapshot after this time")
	sustainedRate := flags.Float64("sustained-rate", 3000, "the sustained updates a second that cloud offers to each server")
	if len(args) == 0 || benchmarks[args[0]].measure == nil {
		return errors.New("usage: machines cloud|largest [flags]")
	}
	selected := benchmarks[args[0]]
	if err := flags.Parse(args[1:]); err != nil || flags.NArg() > 0 || !(*scale > 0 && *rate > 0) || *seconds == 0 {
		return errors.New("only flags may follow the benchmark's name, and --scale, --rate and --seconds must be above 0")
	}
	if !(*sustainedRate > 0) {
		return errors.New("--sustained-rate must be above 0")
	}
	skipped, err := regexp.Compile(*skip)
	if err != nil {
		return fmt.Errorf("--skip: %w", err)
	}
	available, err := requireSpace(*parent, *scale*selected.diskBytes+logBytes)
	if err != nil {
		return err
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	results := &table{}
	defer results.print()
	for _, server := range servers {
		if *programs[server] == "" {
			continue
		}
		directory := filepath.Join(*parent, fmt.Sprint("machines-", os.Getpid()))
		if err := os.Mkdir(directory, 0o700); err != nil {
			return err
		}
		runErr := selected.measure(&run{ctx, server, *programs[server], directory, *scale, *rate, time.Duration(*seconds) * time.Second, available, results, skipped, *mapsCache, *evictsCache, *snapshotTime, *sustainedRate})
		if runErr = errors.Join(runErr, os.RemoveAll(directory)); runErr != nil {
			err = errors.Join(err, fmt.Errorf("%s: %w", server, runErr))
		}
	}
	return err
}

// requireSpace returns the free bytes.
func requireSpace(directory string, needed float64) (float64, error) {
	var volume syscall.Statfs_t
	if err := syscall.Statfs(directory, &volume); err != nil {
		return 0, fmt.Errorf("%s: %w", directory, err)
	}
	available := float64(volume.Bavail) * float64(volume.Bsize)
	if available < needed {
		return 0, fmt.Errorf("%s has %.1f GB free, and %.1f GB are needed; choose a lower --scale or another --directory", directory, available/1e9, needed/1e9)
	}
	return available, nil
}

// optional returns a step that runs the given ones, unless --skip matches the name.
func (r *run) optional(name string, actions ...func() error) func() error {
	return func() error {
		if r.skipped.MatchString(name) {
			return nil
		}
		return runSteps(actions...)
	}
}

// wait returns the work of a phase that only takes time.
func (r *run) wait(duration time.Duration) func() error {
	return func() error {
		select {
		case <-time.After(duration):
		case <-r.ctx.Done():
		}
		return r.ctx.Err()
	}
}
