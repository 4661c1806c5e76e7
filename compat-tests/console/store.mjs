// Writes test data through the JSON gateway of etcd or etched, and encodes objects as Kubernetes does.

export class Store {
  constructor(url, token) {
    this.url = url;
    this.headers = token ? { authorization: token } : {};
  }

  async call(path, body) {
    const response = await fetch(this.url + path, {
      method: "POST",
      headers: this.headers,
      body: JSON.stringify(body),
    });
    if (!response.ok) throw new Error(`${path}: ${await response.text()}`);
    return response.json();
  }

  async put(key, value) {
    const response = await this.call("/v3/kv/put", { key: base64(key), value: base64(value) });
    return Number(response.header.revision);
  }

  async delete(key) {
    const response = await this.call("/v3/kv/deleterange", { key: base64(key) });
    return Number(response.header.revision);
  }

  async get(key) {
    const response = await this.call("/v3/kv/range", { key: base64(key) });
    return response.kvs && Buffer.from(response.kvs[0].value ?? "", "base64");
  }

  /** Returns the number of bytes that the server has sent over gRPC. */
  async sentBytes() {
    const metrics = await (await fetch(`${this.url}/metrics`)).text();
    return Number(metrics.match(/^etcd_network_client_grpc_sent_bytes_total (\S+)/m)[1]);
  }

  /** Writes many keys in batched transactions. */
  async fill(names, value) {
    for (let start = 0; start < names.length; start += 100) {
      const puts = names.slice(start, start + 100);
      const success = puts.map((key) => ({ requestPut: { key: base64(key), value: base64(value) } }));
      await this.call("/v3/kv/txn", { success });
    }
  }
}

export const base64 = (data) => Buffer.from(data).toString("base64");

function varint(value) {
  const bytes = [];
  let rest = BigInt(value);
  for (; rest > 127n; rest >>= 7n) bytes.push(Number(rest & 127n) | 128);
  return Buffer.from([...bytes, Number(rest)]);
}

/** Encodes a protobuf field as a varint or as bytes. */
function field(number, value) {
  if (typeof value === "number") return Buffer.concat([varint(number << 3), varint(value)]);
  const bytes = Buffer.isBuffer(value) ? value : Buffer.from(value);
  return Buffer.concat([varint((number << 3) | 2), varint(bytes.length), bytes]);
}

const time = (text) => field(1, Date.parse(text) / 1000);

/** Encodes a ConfigMap as the API server stores it. `managers` lists each field manager with its time. */
export function configMap(name, data, managers) {
  const managed = managers.map(([manager, at]) =>
    field(
      17,
      Buffer.concat([field(1, manager), field(2, "Update"), field(3, "v1"), field(4, time(at)), field(6, "FieldsV1")]),
    ),
  );
  const created = field(8, time(managers[0][1]));
  const metadata = Buffer.concat([field(1, name), field(2, ""), field(3, "shop"), created, ...managed]);
  const entries = Object.entries(data).sort(([a], [b]) => (a < b ? -1 : 1));
  const pairs = entries.map(([key, value]) => field(2, Buffer.concat([field(1, key), field(2, value)])));
  const type = Buffer.concat([field(1, "v1"), field(2, "ConfigMap")]);
  return Buffer.concat([Buffer.from("k8s\0"), field(1, type), field(2, Buffer.concat([field(1, metadata), ...pairs]))]);
}

/** Encodes a Secret as the API server stores it. */
export function secret(name, data) {
  const pairs = Object.entries(data).map(([key, value]) => field(2, Buffer.concat([field(1, key), field(2, value)])));
  const type = Buffer.concat([field(1, "v1"), field(2, "Secret")]);
  return Buffer.concat([
    Buffer.from("k8s\0"),
    field(1, type),
    field(2, Buffer.concat([field(1, field(1, name)), ...pairs])),
  ]);
}
