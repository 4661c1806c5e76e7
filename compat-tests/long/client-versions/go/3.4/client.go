// Package clientv3 is the client of etcd 3.4 under the path that it has since 3.5, as far as it is used here.
package clientv3

import "go.etcd.io/etcd/clientv3"

type (
	// Client is that of 3.4.
	Client = clientv3.Client
	// Config is that of 3.4.
	Config = clientv3.Config
)

// These are the functions of 3.4.
var (
	New               = clientv3.New
	WithCountOnly     = clientv3.WithCountOnly
	WithCreatedNotify = clientv3.WithCreatedNotify
	WithLease         = clientv3.WithLease
	WithPrefix        = clientv3.WithPrefix
	WithPrevKV        = clientv3.WithPrevKV
)
