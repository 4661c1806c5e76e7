//go:build e2e

// This file stands in for the one of the same name in etcd's suite when run.py builds the suite for other clusters:
// each has the number of members, if one is named, and the kind of TLS that run.py names, whatever a test asks for, and
// the cases that a test repeats for several kinds of cluster run on that one only, of one member if none is named.
package common

import (
	"context"
	"os"
	"slices"
	"strconv"
	"testing"

	"go.etcd.io/etcd/tests/v3/framework"
	"go.etcd.io/etcd/tests/v3/framework/config"
	"go.etcd.io/etcd/tests/v3/framework/e2e"
	intf "go.etcd.io/etcd/tests/v3/framework/interfaces"
)

// kinds of TLS, by the name that run.py gives.
var kinds = map[string]config.TLSConfig{"": config.NoTLS, "TLS": config.ManualTLS, "AutoTLS": config.AutoTLS}

// What the tests call by these names.
var (
	WithAuth        = e2e.WithAuth
	WithAuthToken   = e2e.WithAuthToken
	WithDialTimeout = e2e.WithDialTimeout
	WithEndpoints   = e2e.WithEndpoints
	WithHTTP2Debug  = e2e.WithHTTP2Debug
	WithTCPClient   = e2e.WithTCPClient
	WithUnixClient  = e2e.WithUnixClient
)

func init() {
	name := os.Getenv("SUITE_TLS")
	kind, known := kinds[name]
	if !known {
		panic("SUITE_TLS names no kind of TLS: " + name)
	}
	members := 0
	if text := os.Getenv("SUITE_MEMBERS"); text != "" {
		var err error
		if members, err = strconv.Atoi(text); err != nil {
			panic("SUITE_MEMBERS is no number: " + err.Error())
		}
	}
	if name == "" {
		name = "NoTLS"
	}
	testRunner = shaped{framework.E2eTestRunner, kind, members}
	clusterTestCases = func() []testCase {
		one := config.NewClusterConfig(config.WithClusterSize(max(members, 1)), config.WithPeerTLS(kind), config.WithClientTLS(kind))
		return []testCase{{name: name, config: one}}
	}
}

// shaped starts clusters of this shape; with members 0 a test has as many as it asks for.
type shaped struct {
	intf.TestRunner
	kind    config.TLSConfig
	members int
}

func (s shaped) NewCluster(ctx context.Context, t testing.TB, options ...config.ClusterOption) intf.Cluster {
	t.Helper()
	options = slices.Clone(options)
	if s.members > 0 {
		options = append(options, config.WithClusterSize(s.members))
	}
	if s.kind != config.NoTLS {
		options = append(options, config.WithClientTLS(s.kind), config.WithPeerTLS(s.kind))
	}
	return s.TestRunner.NewCluster(ctx, t, options...)
}
