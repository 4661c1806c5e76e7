"""Runs one test of Kubernetes beside a new server, in the namespaces that run.py has made.

    serve.py SERVER SCRATCH COMMAND...

Many tests find this server by a variable. The others start servers of their own, by the name `etcd`, so that name leads to
SERVER too. The file SCRATCH/used exists afterwards only if the test has written to the first or started such a one.
"""

import json
import os
import shlex
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

URL = "http://127.0.0.1:2379"


def revision() -> int:
    """The revision of the server. It is 1 before the first write."""
    without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with without_proxy.open(URL + "/v3/kv/range", b'{"key": "AA=="}') as response:
        return int(json.load(response)["header"]["revision"])


def start(program: str, data: Path) -> None:
    """Starts the server and waits until it answers. It is killed with the namespaces."""
    server = subprocess.Popen([program, f"--data-dir={data}", f"--listen-client-urls={URL}",
                               f"--advertise-client-urls={URL}", "--log-level=warn"])
    while server.poll() is None:
        try:
            revision()
            return
        except OSError:
            time.sleep(0.1)
    sys.exit(f"{program} has exited with status {server.returncode}")


def main() -> None:
    """Exits with the status of the test. It also fails if the server does not answer after the test."""
    program, scratch, command = sys.argv[1], Path(sys.argv[2]), sys.argv[3:]
    used, wrapper = scratch / "used", scratch / "etcd"
    wrapper.write_text(f'#!/bin/sh\n: > {shlex.quote(str(used))}\nexec {shlex.quote(program)} "$@"\n')
    wrapper.chmod(0o755)
    start(program, scratch / "data")
    env = {"KUBE_INTEGRATION_ETCD_URL": URL, "PATH": f"{scratch}:{os.environ['PATH']}"}
    status = subprocess.run(command, env=os.environ | env, check=False).returncode
    if revision() > 1:
        used.touch()
    sys.exit(status)


if __name__ == "__main__":
    main()
