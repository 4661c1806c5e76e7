#!/usr/bin/env python3
"""Runs tests of calls through the gRPC proxy of the server under test.

    through.py [--server PATH] [--only REGEX] [PART]       PART of compat-tests/run, api by default

The clients of the tests get the proxy instead of the server (behind.py). Their answers have to be those of an etcd without a
proxy. Of the part api, only the tests of gRPC calls run. The others look at what a proxy does not have: the process, ports and
flags of the server, its plain HTTP, or how it ends connections.
"""

from __future__ import annotations

import argparse
import os
import re
import shlex
import subprocess
import sys
import tempfile

HERE = os.path.dirname(os.path.realpath(__file__))
ROOT = os.path.dirname(os.path.dirname(HERE))
# Gzip is not among them: the server gets unpacked messages, and refuses those that are too large in other words.
CALLS = ("Put|Range|Txn|Watch|Lease|Lock|Election|Delete|Hash|Status|Alarms|Client|Mutex|Grpc|AFailedTxn|Metadata|Deadlines|"
         "RequestsAbove|AnswersHave|PermissionsAreThose|PermissionsOf|EachCall|Auth|Ids|MaxTxn")


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("part", nargs="?", default="api")
    parser.add_argument("--server", default=os.environ.get("ETCHED_BIN") or os.path.join(ROOT, "target", "release", "etched"))
    parser.add_argument("--only", help="Go tests whose name matches")
    return parser.parse_args()


def stand_in(server: str, folder: str) -> str:
    """Writes a program that starts the server and its proxy, beside the tool for data, and returns its path."""
    programs = {"etched": [sys.executable, os.path.join(HERE, "behind.py"), server],
                "etchedutl": [os.path.join(os.path.dirname(server), "etchedutl")]}
    for name, command in programs.items():
        path = os.path.join(folder, name)
        with open(path, "w", encoding="utf-8") as file:
            file.write(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
        os.chmod(path, 0o755)
    return os.path.join(folder, "etched")


def tests_of_etcdctl() -> str:
    """A regular expression for the tests of etcdctl, whose names look like those of the calls."""
    with open(os.path.join(HERE, "..", "core", "etcdctl_test.go"), encoding="utf-8") as file:
        names = re.findall(r"^func (Test\w+)", file.read(), re.MULTILINE)
    return f"^({'|'.join(names)})$"


def main() -> int:
    options = arguments()
    only = options.only or (f"^Test({CALLS})" if options.part == "api" else ".")
    with tempfile.TemporaryDirectory(prefix="etched-behind-") as folder:
        server = stand_in(os.path.realpath(options.server), folder)
        run = os.path.join(os.path.dirname(HERE), "run")
        parts = ["--skip", tests_of_etcdctl(), "core", "api"] if options.part == "api" else [options.part]
        return subprocess.run([run, "--server", server, "--only", only, *parts], check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
