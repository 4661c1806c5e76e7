"""The examples of docs/CLIENTS.md run as they are printed. Only the port is another one."""

import os
import re
import signal
import subprocess
import sys
import threading
from pathlib import Path

import pytest
from server import DEADLINE_SECONDS, binary

PAGE = (Path(__file__).resolve().parents[2] / "docs" / "CLIENTS.md").read_text(encoding="utf-8")
# What each example prints, in this order.
EXPECTED_OUTPUT = {
    "Watch a configuration key": ["green", "blue"],
    "Take a lock": ["I have the lock"],
    "Register a service with a lease": ["192.0.2.5:8080", r"renewed|keepalived with TTL\(10\)"],
}


def examples():
    """The heading, the language and the code of each example."""
    # The last section needs a secure cluster: test_etcd3_tls.py and the tests of clusters run it.
    for section in PAGE.split("\n## ")[1:-1]:
        for language, code in re.findall(r"```(\w+)\n(.*?)```", section, re.DOTALL):
            yield section.split("\n")[0], language, code


def run_until_printed(command, environment, expected):
    """Runs a command until it has printed all these texts; those that it has not printed, and its output."""
    missing, output = list(expected), ""
    with subprocess.Popen(command, env=environment, text=True, start_new_session=True,
                          stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as child:
        watchdog = threading.Timer(3 * DEADLINE_SECONDS, os.killpg, (child.pid, signal.SIGKILL))
        watchdog.start()
        try:
            while missing and (line := child.stdout.readline()):
                output += line
                if re.search(missing[0], line):
                    missing.pop(0)
            # An example that does not wait must end well.
            if expected == EXPECTED_OUTPUT["Take a lock"]:
                assert child.wait() == 0, output + child.stdout.read()
        finally:
            watchdog.cancel()
            if child.returncode is None:
                os.killpg(child.pid, signal.SIGKILL)
    return missing, output


def run_examples(server, language):
    etcdctl = os.environ.get("ETCDCTL_BIN") or os.path.join(os.path.dirname(binary("etcd")), "etcdctl")
    environment = {"PATH": os.path.dirname(etcdctl) + os.pathsep + os.environ["PATH"],
                   "ETCDCTL_ENDPOINTS": f"{server.host}:{server.port}"}
    code_by_heading = {heading: code for heading, block_language, code in examples() if block_language == language}
    assert list(code_by_heading) == list(EXPECTED_OUTPUT)
    for heading, code in code_by_heading.items():
        assert code.count("\n") <= 10, heading
        if language == "python":
            assert "client(port=2379)" in code
            code = code.replace("port=2379", f"host='{server.host}', port={server.port}")
        command = ["sh", "-ec", code] if language == "sh" else [sys.executable, "-uc", code]
        missing, output = run_until_printed(command, environment, EXPECTED_OUTPUT[heading])
        if missing:
            pytest.fail(f"{heading}: no {missing[0]!r} in\n{output}")


def test_etcdctl_examples_work(server):
    run_examples(server, "sh")


def test_python_examples_work(server):
    run_examples(server, "python")
