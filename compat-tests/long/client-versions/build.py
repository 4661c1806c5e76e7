#!/usr/bin/env python3
"""Makes the clients of this folder, and a list of them for the test beside this file.

    build.py FOLDER PYTHON [--applications LANGUAGE...]

FOLDER gets the programs and `programs.json`. PYTHON is an interpreter that has etcd3. A client whose packages or tools
are not to be had is listed with the reason, and the test then says that it was left out.

With --applications, it makes the programs of ../faults for these languages instead, and lists them in
`applications.json`.

The versions stand in each client's own manifest: go/*.mod, java/pom.xml, node/package.json, rust/Cargo.toml and,
for Python, in ../../python/etcd3.txt.
"""

import argparse
import glob
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable

HERE = os.path.dirname(os.path.realpath(__file__))
# The crate etcd-client is made with a compiler for protobuf; this package brings one.
PROTOC = "grpcio-tools==1.86.1"
GO_CLIENT = "go.etcd.io/etcd/client/v3"


def version(manifest: str, pattern: str) -> str:
    """The version that a manifest names; `pattern` has a group for it."""
    with open(os.path.join(HERE, manifest), encoding="utf-8") as file:
        found = re.search(pattern, file.read())
    if found is None:
        sys.exit(f"{manifest} names no version of its client")
    return found[1]


class NotToBeHad(Exception):
    """A tool or a package that this machine does not have and cannot get."""


def fetch(*command: str, cwd: str) -> None:
    """Runs a command that gets packages."""
    if shutil.which(command[0]) is None:
        raise NotToBeHad(f"[needs {command[0]}]")
    done = subprocess.run(command, cwd=os.path.join(HERE, cwd), check=False, text=True, stdout=subprocess.PIPE,
                          stderr=subprocess.STDOUT)
    if done.returncode != 0:
        raise NotToBeHad(f"{command[0]} failed: {done.stdout[-1000:]}")


def compile_with(*command: str, cwd: str, **environment: str) -> None:
    """Runs a compiler. If it fails, the client is wrong and not left out."""
    subprocess.run(command, cwd=os.path.join(HERE, cwd), env={**os.environ, **environment}, check=True)


def go(folder: str, manifest: str) -> list[str]:
    """clientv3 of the version that this manifest names."""
    program = os.path.join(folder, "go-" + manifest.removesuffix(".mod"))
    fetch("go", "list", "-modfile", manifest, "-deps", ".", cwd="go")
    compile_with("go", "build", "-modfile", manifest, "-o", program, ".", cwd="go")
    return [program]


def java(folder: str) -> list[str]:
    """jetcd; `java` compiles the client's one file when it runs it."""
    jars = os.path.join(folder, "java")
    fetch("mvn", "-q", "-B", "dependency:copy-dependencies", "-DincludeScope=runtime", "-DoutputDirectory=" + jars,
          cwd="java")
    # To run for some seconds it need not be compiled well.
    program = os.path.join(HERE, "java", "Client.java")
    return ["java", "-XX:TieredStopAtLevel=1", "-cp", os.path.join(jars, "*"), program]


def java_application(folder: str) -> list[str]:
    """The application is compiled in advance, because it starts again for each fault."""
    java(folder)
    jars, classes = os.path.join(folder, "java", "*"), os.path.join(folder, "classes")
    compile_with("javac", "-cp", jars, "-d", classes, "Application.java", cwd="java")
    return ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", f"{jars}:{classes}", "Application"]


def node(folder: str, program: str = "client") -> list[str]:
    """etcd3 of npm. Node.js looks for packages beside the program, so that it is copied."""
    made = os.path.join(folder, "node")
    shutil.copytree(os.path.join(HERE, "node"), made, dirs_exist_ok=True)
    fetch("npm", "ci", "--no-audit", "--no-fund", "--ignore-scripts", cwd=made)
    return ["node", os.path.join(made, program + ".js")]


def rust(folder: str, program: str = "client") -> list[str]:
    """The crate etcd-client."""
    tools, target = os.path.join(folder, "protoc"), os.path.join(folder, "rust")
    protoc = os.path.join(tools, "bin", "python-grpc-tools-protoc")
    if not os.path.exists(protoc):
        fetch(sys.executable, "-m", "venv", tools, cwd=folder)
        fetch(os.path.join(tools, "bin", "pip"), "install", PROTOC, cwd=folder)
    fetch("cargo", "fetch", "--locked", cwd="rust")
    compile_with("cargo", "build", "--quiet", "--locked", "--example", program, "--target-dir", target,
                 cwd="rust", PROTOC=protoc)
    return [os.path.join(target, "debug", "examples", program)]


def erlang_application(folder: str) -> list[str]:
    """eetcd and its libraries come from Debian's package of RabbitMQ, which is unpacked but not installed."""
    if shutil.which("erlc") is None:
        raise NotToBeHad("[needs erlc]")
    made = os.path.join(folder, "erlang")
    plugins = os.path.join(made, "usr", "lib", "rabbitmq", "lib", "*", "plugins")
    if not glob.glob(plugins):
        os.makedirs(made, exist_ok=True)
        fetch("apt-get", "download", "rabbitmq-server", cwd=made)
        fetch("dpkg-deb", "--extract", *glob.glob(os.path.join(made, "*.deb")), made, cwd=made)
    libraries = [path for name in ("eetcd", "gun", "cowlib") for path in glob.glob(f"{plugins}/{name}-*/ebin")]
    compile_with("erlc", "-Werror", "-o", made, "faults_application.erl", cwd="erlang")
    # One scheduler that does not spin leaves the CPUs to the servers.
    return ["erl", "+S", "1", "+sbwt", "none", "-noshell", "-pa", made, *libraries, "-s", "faults_application", "main"]


def listed(name: str, make: Callable[..., list[str]], *arguments: str) -> dict[str, str | list[str]]:
    """An entry of the list: how the client is run, or why it is missing."""
    print(f"making {name}", flush=True)
    try:
        return {"name": name, "command": make(*arguments)}
    except NotToBeHad as failure:
        return {"name": name, "missing": f"left out: {failure}"}


def applications(folder: str, python: str, languages: list[str]) -> None:
    """Makes the list for the fault suite."""
    makers: dict[str, Callable[[], list[str]]] = {
        "python": lambda: [python, os.path.join(HERE, "python", "application.py")],
        "java": lambda: java_application(folder),
        "node": lambda: node(folder, "application"),
        "rust": lambda: rust(folder, "application"),
        "erlang": lambda: erlang_application(folder),
    }
    with open(os.path.join(folder, "applications.json"), "w", encoding="utf-8") as file:
        json.dump([listed(language, makers[language]) for language in languages], file, indent=1)


def main() -> None:
    """Makes the list."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    parser.add_argument("folder")
    parser.add_argument("python")
    parser.add_argument("--applications", nargs="+", choices=("python", "java", "node", "rust", "erlang"))
    options = parser.parse_args()
    folder = os.path.realpath(options.folder)
    os.makedirs(folder, exist_ok=True)
    if options.applications:
        applications(folder, options.python, options.applications)
        return

    manifests = {version(f"go/{name}", re.escape(GO_CLIENT) + r" v(\S+)"): name
                 for name in os.listdir(os.path.join(HERE, "go")) if name.endswith(".mod")}
    ordered = sorted(manifests, key=lambda text: [int(part) for part in text.split(".")])
    programs = [listed(f"Go clientv3 {number}", go, folder, manifests[number]) for number in ordered]
    number = version("../../python/etcd3.txt", r"etcd3==(\S+)")
    core = version("../../python/etcd3.txt", r"grpcio==(\S+)")
    command = [options.python, os.path.join(HERE, "python", "client.py")]
    programs.append({"name": f"Python etcd3 {number} (C core {core})", "command": command})
    number = version("java/pom.xml", r"jetcd-core</artifactId>\s*<version>([^<]+)")
    programs.append(listed(f"jetcd {number} (grpc-java)", java, folder))
    number = version("node/package.json", r'"etcd3": "([^"]+)')
    programs.append(listed(f"Node.js etcd3 {number} (grpc-js)", node, folder))
    number = version("rust/Cargo.toml", r'etcd-client = \{ version = "=([^"]+)')
    programs.append(listed(f"Rust etcd-client {number} (tonic)", rust, folder))
    with open(os.path.join(folder, "programs.json"), "w", encoding="utf-8") as file:
        json.dump(programs, file, indent=1)


if __name__ == "__main__":
    main()
