"""Acquires and releases a lock of etcd3 for python.go. Each command and each response is a line of JSON.

    etcd3_lock.py USER PASSWORD
"""

import json
import sys
from typing import Any

import etcd3
import grpc

OPTIONS = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]


def new_lock(command: dict[str, Any]) -> etcd3.Lock:
    """A lock with a connection of its own."""
    host, port = command["address"].split(":")
    user, password = (argument or None for argument in sys.argv[1:])
    client = etcd3.client(host, port, timeout=command["timeout"], user=user, password=password, grpc_options=OPTIONS)
    # gRPC refuses call credentials without TLS. The library also sends the token as metadata.
    client.call_credentials = client.watcher._credentials = None
    return client.lock("python", ttl=command["ttl"])


def main() -> None:
    """Responds to each command. The lease is also named after a failure, so that the caller can revoke it."""
    lock: Any = None
    for command in map(json.loads, sys.stdin):
        is_acquire = command["do"] == "acquire"
        try:
            if is_acquire:
                lock = new_lock(command)
            succeeded = lock.acquire(command["patience"]) if is_acquire else lock.release()
        # The library takes the error of a broken watch, or an empty response, for an event.
        except (etcd3.exceptions.Etcd3Exception, grpc.RpcError, AttributeError, IndexError):
            succeeded = False
        lease = lock.lease.id if lock and lock.lease else 0
        print(json.dumps({"Succeeded": succeeded, "Key": lock.key if lock else "", "Lease": lease}), flush=True)
        if lock and not (is_acquire and succeeded):
            # Otherwise its watch would call a dead member without a pause.
            lock.etcd_client.close()
            lock = None


if __name__ == "__main__":
    main()
