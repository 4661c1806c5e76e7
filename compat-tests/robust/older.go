package main

// With ETCHED_BESIDE_35 set, each round with faults has members of etcd 3.5, and etched holds the cluster version.

import (
	"math/rand"
	"os"
	"slices"
	"strings"
)

var beside35 = os.Getenv("ETCHED_BESIDE_35") != ""

// release is the value of `etchedutl migrate --to`.
func release() string {
	if beside35 {
		return "etcd-3.5"
	}
	return "etcd"
}

// mixture is three members, of both kinds.
func mixture(rng *rand.Rand) []kind {
	return []kind{etched, etcd, []kind{etched, etcd}[rng.Intn(2)]}
}

// flagsOf adapts the flags of a round to a kind of member. Both kinds get the names of etcd 3.5.
func flagsOf(k kind, flags []string) []string {
	if !beside35 {
		return flags
	}
	flags = slices.Clone(flags)
	for i, flag := range flags {
		if strings.HasPrefix(flag, "--watch-progress-") || strings.HasPrefix(flag, "--snapshot-catchup-") {
			flags[i] = "--experimental" + flag[1:]
		}
	}
	if k == etched {
		flags = append(flags, "--feature-gates=HoldClusterVersion=true")
	}
	return flags
}
