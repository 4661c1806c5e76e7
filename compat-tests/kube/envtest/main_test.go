package controller

// Starts envtest and the controller once for all tests, as Kubebuilder's scaffolding does.

import (
	"context"
	"errors"
	"fmt"
	"log"
	"testing"
	"time"

	"github.com/go-logr/logr"
	"k8s.io/client-go/rest"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/envtest"
	controllerlog "sigs.k8s.io/controller-runtime/pkg/log"
	"sigs.k8s.io/controller-runtime/pkg/manager"
	metrics "sigs.k8s.io/controller-runtime/pkg/metrics/server"
)

// api is the tests' client. It has no cache, so each read goes to the apiserver.
var api client.Client

// TestMain prints the store's path and the time of the tests. The benchmark reads both lines.
func TestMain(m *testing.M) {
	controllerlog.SetLogger(logr.Discard())
	environment := &envtest.Environment{
		CRDDirectoryPaths:        []string{"testdata"},
		ErrorIfCRDPathMissing:    true,
		UseExistingCluster:       new(false),
		ControlPlaneStartTimeout: 3 * time.Minute,
	}
	config, err := environment.Start()
	if err == nil {
		fmt.Println("store:", environment.ControlPlane.Etcd.Path)
		err = runWithController(m, config)
	}
	if err := errors.Join(err, environment.Stop()); err != nil {
		log.Fatal(err)
	}
}

func runWithController(m *testing.M, config *rest.Config) (err error) {
	if api, err = client.New(config, client.Options{}); err != nil {
		return err
	}
	controllers, err := manager.New(config, manager.Options{Metrics: metrics.Options{BindAddress: "0"}})
	if err != nil {
		return err
	}
	if err := Register(controllers); err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(context.Background())
	stopped := make(chan error, 1)
	go func() { stopped <- controllers.Start(ctx) }()
	start := time.Now()
	m.Run() // the test binary exits with its result
	fmt.Println("tests:", time.Since(start))
	cancel()
	return <-stopped
}
