// Reads a worker's tensors and rows directly from the groups, so that they include the worker's own pushes. See docs/protocol.md.

import { blocksOf, bytesOf, hashesIn, layoutOf, locate, packKeys, tablesOf } from "./formats.js";

const PULL_BLOCKS = 64;
const LOOKUP_KEYS_MAX = 131_072;
const LOOKUP_BYTES_MAX = 8 << 20;
const NEWEST = { min_version: 0, linearizable: true };

export class Model {
  static async open(cluster, name) {
    return new Model(cluster, await cluster.catalogue("DescribeModel", { name }));
  }

  constructor(cluster, { model, generation, placement_epoch, spec, shards }) {
    if (spec.mode !== "ASP" && spec.mode !== "SSP") throw new Error(`"${spec.name}" is not an ASP or SSP model`);
    Object.assign(this, { cluster, spec, shards, layout: layoutOf(spec), tables: tablesOf(spec) });
    /** The fields that name the model in every request to a data group. */
    this.identity = { cluster: cluster.id, model, generation, placement_epoch };
  }

  /** Returns `{tensors}`, with `{shape, values}` for each name. `want` has fields of PullRequest. */
  async tensors(want = NEWEST) {
    const flat = new Float32Array(this.layout.size);
    const pull = async (group, blocks) => {
      const frames = await this.read(group, "Data/Pull", { blocks, ...want });
      blocks.forEach((block, at) => {
        const { start, end } = this.layout.blocks[block];
        if (frames[at]?.header.block !== block || frames[at].payload.length !== 4 * (end - start)) {
          throw new Error(`the server did not send block ${block}`);
        }
        bytesOf(flat).set(frames[at].payload, 4 * start);
      });
    };
    const reads = this.shards.flatMap((shard) => chunks(blocksOf(shard), PULL_BLOCKS).map((some) => pull(shard.group, some)));
    await all(reads);
    const named = this.layout.tensors.map(({ name, shape, start, end }) => [name, { shape, values: flat.subarray(start, end) }]);
    return { tensors: Object.fromEntries(named) };
  }

  /** Returns `{rows}`, with a Float32Array for each key. `want` has fields of LookupRequest. */
  async lookup(name, keys, want = NEWEST) {
    const { position, hashes } = locate(this.tables, name, keys);
    const [table, found] = [this.tables[position], new Map()];
    const lookup = async (part, some) => {
      const request = { block: this.layout.blocks.length + part, keys: packKeys(this.tables, position, some), ...want };
      const frames = await this.read(this.shards[part].group, "Data/Lookup", request);
      const [payload, values] = [Buffer.concat(frames.map((frame) => frame.payload)), new Float32Array(some.length * table.dim)];
      if (payload.length !== values.byteLength) throw new Error(`the server did not send ${some.length} rows`);
      bytesOf(values).set(payload);
      some.forEach((hash, at) => found.set(hash, values.subarray(at * table.dim, (at + 1) * table.dim)));
    };
    const most = Math.min(LOOKUP_KEYS_MAX, Math.floor(LOOKUP_BYTES_MAX / (4 * table.dim)));
    const reads = this.shards.flatMap((_, part) =>
      chunks(hashesIn(table, hashes, part, this.shards.length), most).map((some) => lookup(part, some)),
    );
    await all(reads);
    return { rows: hashes.map((hash) => found.get(hash)) };
  }

  read(group, method, fields) {
    return this.cluster.retry(group, (address) => this.cluster.read(address, method, { ...this.identity, group, ...fields }));
  }
}

export const chunks = (items, size) =>
  Array.from({ length: Math.ceil(items.length / size) }, (_, at) => items.slice(at * size, (at + 1) * size));

/** Like Promise.all, but waits for all promises even if one fails, so that none has an effect afterwards. */
export async function all(promises) {
  await Promise.allSettled(promises);
  return Promise.all(promises);
}
