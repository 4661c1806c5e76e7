// Does on each cluster what ../go/main.go does, with etcd3 for Node.js, which speaks gRPC by @grpc/grpc-js.
//
//     node client.js PREFIX CA CERTIFICATE KEY CLUSTER=URL,URL...

import { once } from "node:events";
import { readFileSync } from "node:fs";
import { Etcd3, EtcdLockFailedError } from "etcd3";

const LEASE_SECONDS = 5;
const [prefix, ca, certificate, key, ...clusters] = process.argv.slice(2);

function expect(what, found, expected) {
  if (found !== expected) throw new Error(`${what}: ${found}, not ${expected}`);
}

async function put(client) {
  await client.put(`${prefix}/key`).value("old");
  const before = await client.put(`${prefix}/key`).value("value").getPrevious();
  expect("the value before", before.value.toString(), "old");
}

async function get(client) {
  expect("the value", await client.get(`${prefix}/key`).string(), "value");
}

async function watch(client) {
  const watcher = await client.watch().prefix(`${prefix}/watched`).create();
  const written = once(watcher, "put");
  const deleted = once(watcher, "delete");
  await client.put(`${prefix}/watched/a`).value("1");
  expect("the event of a put", (await written)[0].value.toString(), "1");
  await client.delete().key(`${prefix}/watched/a`);
  expect("the event of a deletion", (await deleted)[0].key.toString(), `${prefix}/watched/a`);
  await watcher.cancel();
}

// Holds a key for longer than the lease would last without renewals, then revokes it.
async function lease(client) {
  const held = client.lease(LEASE_SECONDS);
  await held.put(`${prefix}/leased`).value("");
  for (const began = Date.now(); Date.now() - began <= LEASE_SECONDS * 1000; ) {
    const [answer] = await once(held, "keepaliveSucceeded");
    expect("the time of a renewal", answer.TTL, String(LEASE_SECONDS));
  }
  expect("a key that is kept", await client.get(`${prefix}/leased`).string(), "");
  await held.revoke();
  expect("a key whose lease was revoked", await client.get(`${prefix}/leased`).string(), null);
}

// This client does not wait for a lock: whoever comes second is refused and asks again.
async function lock(client) {
  const first = await client.lock(`${prefix}/lock`).acquire();
  const refused = await client.lock(`${prefix}/lock`).acquire().then(() => "nothing", (error) => error);
  expect("refusal of a lock that is held", refused instanceof EtcdLockFailedError, true);
  await first.release();
  const second = await client.lock(`${prefix}/lock`).acquire();
  await second.release();
}

async function use(cluster, hosts) {
  const credentials = {
    rootCertificate: readFileSync(ca),
    certChain: readFileSync(certificate),
    privateKey: readFileSync(key),
  };
  // Node.js refuses an IP address as the name of a TLS server.
  const grpcOptions = { "grpc.ssl_target_name_override": "localhost" };
  const client = new Etcd3({ hosts, ...(hosts[0].startsWith("https:") && { credentials, grpcOptions }) });
  for (const run of [put, get, watch, lease, lock]) {
    const result = await run(client).then(() => "ok", (error) => String(error).replace(/\s+/g, " "));
    console.log(`${cluster}\t${run.name}\t${result}`);
  }
  client.close();
}

await Promise.all(clusters.map((argument) => {
  const [cluster, urls] = argument.split("=");
  return use(cluster, urls.split(","));
}));
process.exit(); // a timer of the client's may go on for half a minute
