// Trains an asynchronous model as one rank. Each push is applied exactly once. See docs/protocol.md.

import { createHash, randomBytes } from "node:crypto";
import { blocksOf, bytesOf, crc32c, packRows, sumRows } from "./formats.js";
import { all, chunks } from "./model.js";

const PAYLOAD_BYTES_MAX = 2 << 20;
const PULL_BLOCKS_MAX = 16_384;

export class Worker {
  #model;
  #session;
  #sequence = 0;
  #lease;
  #view;
  #renewal;
  #closed = false;

  /** Claims the rank. `step` is then the number of this rank's pushes that every block has applied. */
  static async claim(model, rank) {
    const worker = new Worker();
    worker.#model = model;
    await worker.#claim(rank);
    return worker;
  }

  async #claim(rank) {
    const { cluster, identity, shards } = this.#model;
    const secret = randomBytes(32);
    const opening = { client: randomBytes(16), secret_digest: createHash("sha256").update(secret).digest(), name: "node" };
    this.#session = { session: (await cluster.catalogue("OpenSession", opening)).session, secret };
    const claim = await this.#command("ClaimRank", { model: identity.model, generation: identity.generation, rank });
    this.rank = rank;
    this.#lease = { model: identity.model, rank, lease_epoch: claim.lease_epoch };
    this.#view = claim.view.number;
    this.#renewAfter(claim.lease_ms / 4);
    const headersOnly = { min_version: 0, linearizable: true, if_newer_than: Number.MAX_SAFE_INTEGER };
    const pulls = shards.flatMap(({ group }, part) =>
      chunks(this.#blocksIn(part), PULL_BLOCKS_MAX).map((blocks) => this.#model.read(group, "Data/Pull", { blocks, ...headersOnly })),
    );
    this.step = (await all(pulls)).flat().reduce((lowest, { header }) => Math.min(lowest, header.clocks[rank]), Infinity);
  }

  /** A retry has the same sequence number, so the command takes effect once. */
  #command(method, fields) {
    return this.#model.cluster.catalogue(method, { ...this.#session, sequence: ++this.#sequence, ...fields });
  }

  #renewAfter(ms) {
    if (this.#closed) return;
    // If the lease has ended, the next push reports that.
    const renew = () =>
      this.#model.cluster.catalogue("RenewLease", { ...this.#session, ...this.#lease }).then(
        ({ lease_ms }) => this.#renewAfter(lease_ms / 4),
        (error) => error.detail?.reason === "STALE_LEASE" || this.#renewAfter(ms),
      );
    this.#renewal = setTimeout(renew, ms).unref();
  }

  /** The blocks of a shard, followed by the block that stands for its part of the tables. */
  #blocksIn(part) {
    const { shards, layout, tables } = this.#model;
    return [...blocksOf(shards[part]), ...(tables.length ? [layout.blocks.length + part] : [])];
  }

  /** Pass this to `Model.tensors` and `Model.lookup` to read the values from which the next gradient is computed. */
  get want() {
    const { mode, ranks, staleness } = this.#model.spec;
    const others = mode === "SSP" ? Math.max(0, this.step - staleness) : 0;
    return { min_version: 0, min_clocks: Array.from({ length: ranks }, (_, rank) => (rank === this.rank ? this.step : others)) };
  }

  /**
   * Pushes one step. Wait for it before you push the next one.
   * `gradients` has the values of every tensor, and `rows` has `{keys, gradients}` for any of the tables.
   */
  async push(gradients, rows = {}) {
    const { layout, shards, tables } = this.#model;
    const [flat, sums] = [new Float32Array(layout.size), sumRows(tables, rows)];
    for (const { name, buffer, start, end } of layout.tensors) {
      if (gradients[name]?.length !== end - start) throw new Error(`tensor "${name}" needs ${end - start} values`);
      flat.set(gradients[name], start);
      if (!buffer && !flat.subarray(start, end).every(Number.isFinite)) throw new Error(`the gradient of "${name}" is not finite`);
    }
    const frame = (block, payload, more = false) => ({
      header: { block, step: this.step, kind: "GRADIENT", crc: crc32c(payload), more },
      payload,
    });
    const framesOf = (block, part) => {
      if (block < layout.blocks.length) return frame(block, bytesOf(flat.subarray(layout.blocks[block].start, layout.blocks[block].end)));
      const pieces = chunks(packRows(tables, sums, part, shards.length), PAYLOAD_BYTES_MAX);
      return pieces.map((piece, at) => frame(block, piece, at < pieces.length - 1));
    };
    await all(shards.map(({ group }, part) => this.#send(group, this.#blocksIn(part).flatMap((block) => framesOf(block, part)))));
    this.step++;
  }

  async #send(group, frames) {
    const { cluster, identity } = this.#model;
    if (!frames.length) return;
    const responses = await cluster.retry(group, async (address) => {
      const hello = { ...identity, ...this.#lease, group, view: this.#view, protocol: 1 };
      try {
        return await cluster.push(address, [{ header: { hello } }, ...frames]);
      } catch (error) {
        if (error.detail?.reason === "VIEW_CHANGED") this.#view = Math.max(this.#view, error.detail.view);
        throw error;
      }
    });
    const acknowledges = ({ status, clocks }) => ["APPLIED", "DUPLICATE"].includes(status) && clocks[this.rank] === this.step + 1;
    const acknowledged = new Set(responses.filter(({ header }) => acknowledges(header)).map(({ header }) => header.block));
    const missing = frames.find(({ header }) => !acknowledged.has(header.block));
    if (missing) throw new Error(`block ${missing.header.block} did not acknowledge step ${this.step}`);
  }

  /** Releases the rank, so that another worker can claim it immediately. */
  async close() {
    this.#closed = true;
    clearTimeout(this.#renewal);
    await this.#command("ReleaseRank", this.#lease);
  }
}
