// Package concurrency is that of etcd 3.4, as far as it is used here.
package concurrency

import "go.etcd.io/etcd/clientv3/concurrency"

// Mutex is that of 3.4.
type Mutex = concurrency.Mutex

// These are the functions of 3.4.
var (
	NewMutex   = concurrency.NewMutex
	NewSession = concurrency.NewSession
)
