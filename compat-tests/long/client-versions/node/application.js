// Applications that use etcd3 for Node.js, for the fault suite. ../../faults/applications_test.go describes the input
// and output. The library cannot wait for a lock.

import { readFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import tls from "node:tls";
import { Etcd3 } from "etcd3";
import { ConnectionPool } from "etcd3/lib/connection-pool.js";

const LEASE_SECONDS = 10;
const WAITING_LEASE_SECONDS = 600;

function follow(lease, report) {
  lease.on("keepaliveSucceeded", () => report("ok"));
  lease.on("keepaliveFailed", (error) => report("error", error));
  lease.on("lost", (error) => report("end", error));
}

const holdings = {
  async calls({ busy, name }, report) {
    for (;;) {
      await busy.put(`calls/${name}`).value("").then(
        (response) => report("ok", response.header.member_id),
        (error) => report("error", error),
      );
      await sleep(1000);
    }
  },

  async watch({ idle }, report) {
    const watcher = await idle.watch().key("election/pulse/leader").create();
    watcher.on("put", (kv) => report("ok", kv.version));
    watcher.on("disconnected", (error) => report("error", error));
    watcher.on("error", (error) => report("end", error));
  },

  async lease({ busy, name }, report) {
    const lease = busy.lease(LEASE_SECONDS);
    await lease.put(`leased/${name}`).value("");
    follow(lease, report);
  },

  // A lock and a campaign do not pass on the events of their leases, so these are read from a private field.
  async lock({ busy, name }, report) {
    const lock = await busy.lock(`/locks/${name}/lock`).ttl(LEASE_SECONDS).acquire();
    follow(lock.lease, report);
  },

  async leader({ busy, name }, report) {
    const campaign = await busy.election(`${name}/leader`, LEASE_SECONDS).campaign(name).wait();
    follow(campaign.lease, report);
  },

  async candidate({ idle, name }, report) {
    await idle.election(`${name}/candidate`, WAITING_LEASE_SECONDS).campaign(name).wait();
    report("ok");
  },

  async observer({ idle }, report) {
    const observer = await idle.election("pulse").observe();
    observer.on("change", (leader) => report("ok", leader));
    observer.on("error", (error) => report("end", error));
  },
};

function start(name, endpoints, username, password, caFile) {
  const options = {
    hosts: endpoints.split(",").reverse(),
    ...(username && { auth: { username, password } }),
    ...(caFile && { credentials: { rootCertificate: readFileSync(caFile) } }),
  };
  const application = { name, busy: new Etcd3(options), idle: new Etcd3(options) };
  for (const [holding, hold] of Object.entries(holdings)) {
    const report = (kind, detail = "") => {
      console.log([name, holding, kind, String(detail).replace(/\s+/g, " ")].join("\t"));
    };
    hold(application, report).catch((error) => report("end", error));
  }
}

// Node.js refuses an IP address as the name of a TLS server, and the library logs in without `grpcOptions`.
const { connect } = tls;
tls.connect = (options, listener) => connect({ ...options, servername: "localhost" }, listener);
// The library throws from its own callbacks. That must not end the applications of the other clusters.
process.on("uncaughtException", (error) => console.error(error));
// Until the line `spread`, each call goes to the last host instead of a random one.
ConnectionPool.deterministicOrder = true;
console.log("started");
for await (const line of createInterface({ input: process.stdin })) {
  const [command, ...fields] = line.split("\t");
  if (command === "start") start(...fields);
  else ConnectionPool.deterministicOrder = false;
}
process.exit();
