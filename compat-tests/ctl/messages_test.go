package ctl

import (
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"etched.local/compat-tests/support/harness"
)

func TestACheckOfEtchedsOwnDirectorySaysThatItIsOne(t *testing.T) {
	server := harness.Start(t, harness.Etched)
	server.Stop(t)
	output, err := exec.Command(harness.Binary("etchedutl"), "migrate", "--check", "--data-dir", server.DataDir).CombinedOutput()
	if err != nil || !strings.Contains(string(output), "already is a data directory of etched") {
		t.Errorf("%v\n%s", err, output)
	}
}

func TestTheScriptForALocalClusterExplainsItself(t *testing.T) {
	_, here, _, _ := runtime.Caller(0)
	script := filepath.Join(filepath.Dir(here), "..", "..", "packaging", "local-cluster")
	for _, flag := range []string{"--help", "-h"} {
		output, err := exec.Command(script, flag).CombinedOutput()
		if err != nil || !strings.Contains(string(output), "local-cluster [--data-dir DIR]") {
			t.Errorf("%s: %v\n%s", flag, err, output)
		}
	}
}
