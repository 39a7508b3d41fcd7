// Reads rows and tensors by name from any of the servers. See docs/protocol.md.

import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";
import grpc from "@grpc/grpc-js";
import { clientArguments, clusterNameOf, load, metadataOf } from "./connection.js";

const { Reader: Stub } = grpc.loadPackageDefinition(load("reader.proto")).paramserver.v1;
const RETRIED = [grpc.status.UNAVAILABLE, grpc.status.DEADLINE_EXCEEDED, grpc.status.RESOURCE_EXHAUSTED];
const ATTEMPTS = 20;

export class Reader {
  constructor(servers, environment = process.env) {
    Object.assign(this, { metadata: metadataOf(environment), clusterName: clusterNameOf(environment), current: 0 });
    this.stubs = servers.map((address) => new Stub(...clientArguments(address, environment)));
  }

  /** Returns `{version, rows}`, with a Float32Array for each key. `options` may have `bounded_ms`. */
  async rows(model, table, keys, options = {}) {
    const { version, tables } = await this.#call("GetRows", { model, tables: [{ table, keys: keys.map(String) }], ...options });
    const [{ dim, values }] = tables;
    return { version, rows: keys.map((_, at) => Float32Array.from(values.slice(at * dim, (at + 1) * dim))) };
  }

  /** Returns `{version, tensors}`, with `{shape, values}` for each name. `options` may have `names` and `bounded_ms`. */
  async tensors(model, options = {}) {
    const { version, tensors } = await this.#call("GetTensors", { model, ...options });
    return { version, tensors: Object.fromEntries(tensors.map(({ name, shape, values }) => [name, { shape, values: Float32Array.from(values) }])) };
  }

  async #call(method, request) {
    for (let attempt = 1; ; attempt++) {
      const stub = this.stubs[this.current];
      try {
        const call = promisify(stub[method]).bind(stub);
        return await call({ ...request, cluster_name: this.clusterName }, this.metadata.clone(), { deadline: Date.now() + 5000 });
      } catch (error) {
        // A stale address may belong to another cluster, so give each of the other servers a chance.
        const isForeign = error.code === grpc.status.FAILED_PRECONDITION && attempt < this.stubs.length;
        if (!(RETRIED.includes(error.code) || isForeign) || attempt === ATTEMPTS) throw new Error(`${grpc.status[error.code]}: ${error.details}`);
        this.current = (this.stubs.indexOf(stub) + 1) % this.stubs.length;
        await sleep(Math.random() * Math.min(1000, 5 * 2 ** attempt));
      }
    }
  }

  close() {
    for (const stub of this.stubs) stub.close();
  }
}
