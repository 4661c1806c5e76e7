package ctl

// The dimensions of the restore matrix, and a seeded choice of cells that covers all pairs of their values.

import (
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
)

var restoreDimensions = map[string][]string{
	"source":     {"etcd-3.4", "etcd-3.5", "etcd-3.6", "etcd", "etched"},
	"input":      {"snapshot", "db", "directory"},
	"tool":       {"etcdctl-3.4", "etcdctl-3.5", "etcdutl-3.5", "etcdutl-3.6", "etcdutl", "etchedutl", "cp"},
	"order":      {"first", "in-turn", "afterwards"},
	"from":       {"1", "3"},
	"to":         {"1", "3"},
	"users":      {"no", "yes"},
	"leases":     {"no", "yes"},
	"alarm":      {"no", "yes"},
	"compaction": {"no", "yes"},
	"learner":    {"no", "yes"},
	"removed":    {"no", "yes"},
	"new-names":  {"no", "yes"},
	"new-urls":   {"no", "yes"},
	"new-token":  {"no", "yes"},
	"wal-dir":    {"no", "yes"},
	"bump":       {"no", "yes"},
	"force":      {"no", "yes"},
}

// restoreCell has a value for each dimension.
type restoreCell map[string]string

func (c restoreCell) has(dimension string) bool { return c[dimension] == "yes" }

func (c restoreCell) size(dimension string) int { return int(c[dimension][0] - '0') }

func (c restoreCell) String() string {
	parts := []string{c["source"], c["input"], c["tool"], c["from"] + "to" + c["to"], c["order"]}
	for _, dimension := range slices.Sorted(maps.Keys(c)) {
		if c.has(dimension) {
			parts = append(parts, dimension)
		}
	}
	return strings.Join(parts, ",")
}

func (c restoreCell) isRedb() bool { return c["source"] == "etched" && c["input"] != "snapshot" }

func (c restoreCell) isPossible() bool {
	if c["input"] == "directory" {
		// A copy keeps its members and its revision. Several members cannot find each other at new URLs.
		isLost := c.has("new-urls") && c["to"] == "3" && !c.has("force")
		return c["tool"] == "cp" && c["from"] == c["to"] && !c.has("bump") && !isLost
	}
	if c.isRedb() {
		// See TestEtcdToolsRejectRedbFileWithoutModifyingIt.
		return c["tool"] == "etchedutl"
	}
	lacksFlag := c["tool"] == "etcdctl-3.4" && c.has("bump")
	return c["tool"] != "cp" && !lacksFlag
}

// pairwiseCells returns cells that together have each possible pair of values, and the number of those pairs.
func pairwiseCells(seed uint64) (chosen []restoreCell, pairs int) {
	// The rarest pair is expected in over 30 of these.
	const candidates = 5000
	random := rand.New(rand.NewPCG(seed, 0))
	dimensions := slices.Sorted(maps.Keys(restoreDimensions))
	numbers := map[[4]string]int{}
	var cells []restoreCell
	var pairsOf [][]int
	for len(cells) < candidates {
		cell := restoreCell{}
		for _, dimension := range dimensions {
			values := restoreDimensions[dimension]
			cell[dimension] = values[random.IntN(len(values))]
		}
		if cell["input"] == "directory" {
			cell["tool"] = "cp"
		}
		if !cell.isPossible() {
			continue
		}
		var cellPairs []int
		for i, first := range dimensions {
			for _, second := range dimensions[:i] {
				pair := [4]string{first, cell[first], second, cell[second]}
				if _, isKnown := numbers[pair]; !isKnown {
					numbers[pair] = len(numbers)
				}
				cellPairs = append(cellPairs, numbers[pair])
			}
		}
		cells = append(cells, cell)
		pairsOf = append(pairsOf, cellPairs)
	}
	for _, i := range greedyCover(pairsOf, len(numbers)) {
		chosen = append(chosen, cells[i])
	}
	return chosen, len(numbers)
}

// greedyCover returns the positions of sets that together have all numbers below `count`.
func greedyCover(sets [][]int, count int) (chosen []int) {
	isCovered := make([]bool, count)
	for slices.Contains(isCovered, false) {
		gains := make([]int, len(sets))
		for i, set := range sets {
			for _, number := range set {
				if !isCovered[number] {
					gains[i]++
				}
			}
		}
		best := slices.Index(gains, slices.Max(gains))
		for _, number := range sets[best] {
			isCovered[number] = true
		}
		chosen = append(chosen, best)
	}
	return chosen
}
