package kube

import (
	"testing"

	"etched.local/compat-tests/support/harness"
)

// keys are the certificates and keys of one cluster. It has two authorities, as a cluster that kubeadm made.
type keys struct {
	// kube signs the certificates of the apiserver and its users.
	kube *harness.Authority
	// store signs the certificates of the store and its clients.
	store *harness.Authority
	// accounts signs the tokens of service accounts.
	accounts harness.Pair
}

func makeKeys(t testing.TB) *keys {
	t.Helper()
	kube := harness.NewAuthority(t)
	return &keys{kube: kube, store: harness.NewAuthority(t), accounts: kube.Sign(t, "accounts")}
}

func need[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
