// Reads rows and tensors by name from any of the servers. See docs/protocol.md.

import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";
import grpc from "@grpc/grpc-js";
import { clientArguments, clusterNameOf, load, metadataOf } from "./connection.js";

const { Reader: Stub } = grpc.loadPackageDefinition(load("reader.proto")).paramserver.v1;
const RETRIED = [grpc.status.UNAVAILABLE, grpc.status.DEADLINE_EXCEEDED, grpc.status.RESOURCE_EXHAUSTED];
const ATTEMPTS = 20;

/** Returns a key as a signed 64-bit integer. Protobuf would silently wrap a larger one, and a large Number is rounded. */
function keyOf(key) {
  const exact = typeof key === "number" && !Number.isSafeInteger(key) ? null : BigInt(key);
  if (exact === null || exact < -(2n ** 63n) || exact >= 2n ** 64n) throw new RangeError(`key ${key} is not an exact 64-bit integer`);
  return String(BigInt.asIntN(64, exact));
}

export class Reader {
  constructor(servers, environment = process.env) {
    Object.assign(this, { metadata: metadataOf(environment), clusterName: clusterNameOf(environment), current: 0 });
    this.stubs = servers.map((address) => new Stub(...clientArguments(address, environment)));
  }

  /** Returns `{version, rows}`, with a Float32Array for each key. `options` may have `bounded_ms`. */
  async rows(model, table, keys, options = {}) {
    const { version, tables } = await this.#call("GetRows", { model, tables: [{ table, keys: keys.map(keyOf) }], ...options });
    const [{ dim, values }] = tables;
    return { version, rows: keys.map((_, at) => Float32Array.from(values.slice(at * dim, (at + 1) * dim))) };
  }

  /** Returns `{version, tensors}`, with `{shape, values}` for each name. `options` may have `names` and `bounded_ms`. */
  async tensors(model, options = {}) {
    const { version, tensors } = await this.#call("GetTensors", { model, ...options });
    return { version, tensors: Object.fromEntries(tensors.map(({ name, shape, values }) => [name, { shape, values: Float32Array.from(values) }])) };
  }

  async #call(method, request) {
    const problems = new Map();
    for (let attempt = 1; ; attempt++) {
      const stub = this.stubs[this.current];
      try {
        const call = promisify(stub[method]).bind(stub);
        return await call({ ...request, cluster_name: this.clusterName }, this.metadata.clone(), { deadline: Date.now() + 5000 });
      } catch (error) {
        // A stale address may belong to another cluster, so give each of the other servers a chance.
        const isForeign = error.code === grpc.status.FAILED_PRECONDITION && attempt < this.stubs.length;
        const problem = `${grpc.status[error.code]}: ${error.details}`;
        // gRPC itself rejects a message above about 4 MiB, with a status that otherwise means overload.
        const isTooLarge = error.code === grpc.status.RESOURCE_EXHAUSTED && error.details.includes("larger than max");
        if (isTooLarge || (!RETRIED.includes(error.code) && !isForeign)) throw new Error(problem);
        problems.set(stub, problem);
        if (attempt === ATTEMPTS) throw new Error([...problems.values()].join("\n"));
        this.current = (this.stubs.indexOf(stub) + 1) % this.stubs.length;
        await sleep(Math.random() * Math.min(1000, 5 * 2 ** attempt));
      }
    }
  }

  close() {
    for (const stub of this.stubs) stub.close();
  }
}
