// Connects to a cluster, finds the leader of each group, and repeats failed calls. See docs/protocol.md.

import { setTimeout as sleep } from "node:timers/promises";
import grpc from "@grpc/grpc-js";
import { clientArguments, clusterNameOf, load, metadataOf } from "./connection.js";
import { crc32c } from "./formats.js";

const definition = load("paramserver.proto");
const { deserialize: decodeDetail } = definition["paramserver.v1.ErrorDetail"];

const ATTEMPT_MS = 15_000;
const PATIENCE_MS = 120_000;
const RETRIED_CODES = ["UNAVAILABLE", "DEADLINE_EXCEEDED", "CANCELLED", "INTERNAL", "UNKNOWN"];
const RETRIED_REASONS = ["BUSY", "DISK_FULL", "CHECKSUM", "VIEW_CHANGED", "SUPERSEDED"];

/** A failed call. `detail` is the server's ErrorDetail, or an empty object if the error did not come from a server. */
export class CallError extends Error {
  constructor(code, message, detail = {}) {
    super(`${detail.reason ?? code}: ${message}${detail.hint ? `; ${detail.hint}` : ""}`);
    Object.assign(this, { code, detail });
  }

  static of(error) {
    const [detail] = error.metadata?.get("paramserver-error-bin") ?? [];
    return new CallError(grpc.status[error.code], error.details, detail && decodeDetail(detail));
  }
}

export class Cluster {
  #addresses;
  #environment;
  #metadata;
  #clients = new Map();
  #leaders = new Map();

  /** `servers` lists some of the cluster's addresses. If a cluster name is set, the servers of other clusters are skipped. */
  static async connect(servers, environment = process.env) {
    const cluster = new Cluster(servers, environment);
    const [name, foreign] = [clusterNameOf(environment), new Set()];
    const described = await cluster.retry(0, async (address) => {
      const found = await cluster.unary(address, "Catalogue/DescribeCluster", {});
      if (!name || found.name === name) return found;
      if (foreign.add(address).size === new Set(servers).size) throw new Error(`no server has the cluster name "${name}"`);
      throw new CallError("FAILED_PRECONDITION", `${address} belongs to the cluster "${found.name}"`, { reason: "WRONG_CLUSTER" });
    });
    cluster.id = described.cluster;
    cluster.#metadata.set("paramserver-cluster-bin", described.cluster);
    if (described.founding.length) cluster.#metadata.set("paramserver-founding-bin", described.founding);
    cluster.#learn(described);
    return cluster;
  }

  constructor(servers, environment) {
    this.#addresses = [...servers];
    this.#environment = environment;
    this.#metadata = metadataOf(environment);
  }

  #learn({ nodes, groups }) {
    const current = nodes.filter((node) => node.state !== "NODE_REMOVED");
    this.#addresses = current.map((node) => node.address);
    for (const { group, leader_node } of groups) {
      const leader = current.find(({ node }) => node === leader_node);
      if (leader) this.#leaders.set(group, leader.address);
    }
  }

  /** Calls `attempt` with the address of the group's probable leader, until it succeeds or fails permanently. */
  async retry(group, attempt) {
    const deadline = Date.now() + PATIENCE_MS;
    let address = this.#leaders.get(group) ?? this.#addresses[0];
    for (let failures = 0; ; failures++) {
      try {
        const result = await attempt(address);
        this.#leaders.set(group, address);
        return result;
      } catch (error) {
        const { reason, leader_address, retry_after_ms = 0 } = error.detail ?? {};
        const triesAnother = RETRIED_CODES.includes(error.code) || reason === "WRONG_CLUSTER";
        if (!(triesAnother || RETRIED_REASONS.includes(reason)) || Date.now() > deadline) throw error;
        await sleep(Math.max(retry_after_ms, Math.random() * Math.min(1000, 5 * 2 ** failures)));
        if (leader_address) address = leader_address;
        else if (!RETRIED_REASONS.includes(reason)) address = this.#addresses[failures % this.#addresses.length];
        // Servers may have been replaced since the last description. If this one is down too, the next attempt shows it.
        if (this.id && failures % 4 === 3) {
          await this.unary(address, "Catalogue/DescribeCluster", {}).then((found) => this.#learn(found), () => {});
        }
      }
    }
  }

  /** Makes a call of the service Catalogue at the leader of group 0. */
  catalogue(method, request) {
    return this.retry(0, (address) => this.unary(address, `Catalogue/${method}`, request));
  }

  unary(address, method, request) {
    return new Promise((resolve, reject) => {
      this.#start(address, method, "makeUnaryRequest", [request], (error, response) =>
        error ? reject(CallError.of(error)) : resolve(response),
      );
    });
  }

  /** Calls Data/Pull or Data/Lookup, and returns all frames once their checksums are verified. */
  async read(address, method, request) {
    const frames = await collect(this.#start(address, method, "makeServerStreamRequest", [request]));
    if (frames.some(({ header, payload }) => payload.length && crc32c(payload) !== header.crc)) {
      throw new CallError("DATA_LOSS", `${address} sent a corrupt payload`, { reason: "CHECKSUM" });
    }
    return frames;
  }

  /** Sends the frames on a new Data/PushPull stream, and returns all responses. */
  push(address, frames) {
    const stream = this.#start(address, "Data/PushPull", "makeBidiStreamRequest", []);
    for (const frame of frames) stream.write(frame);
    stream.end();
    return collect(stream);
  }

  #start(address, method, kind, requests, ...callback) {
    const [service, name] = method.split("/");
    const { path, requestSerialize, responseDeserialize } = definition[`paramserver.v1.${service}`][name];
    if (!this.#clients.has(address)) this.#clients.set(address, new grpc.Client(...clientArguments(address, this.#environment)));
    const settings = [this.#metadata.clone(), { deadline: Date.now() + ATTEMPT_MS }];
    return this.#clients.get(address)[kind](path, requestSerialize, responseDeserialize, ...requests, ...settings, ...callback);
  }

  close() {
    for (const client of this.#clients.values()) client.close();
  }
}

function collect(stream) {
  return new Promise((resolve, reject) => {
    const frames = [];
    stream.on("data", (frame) => frames.push(frame));
    stream.on("error", (error) => reject(CallError.of(error)));
    // The stream also ends after a failure, so the result needs both the end and the status.
    const ended = new Promise((done) => stream.on("end", done));
    stream.on("status", ({ code }) => code === grpc.status.OK && ended.then(() => resolve(frames)));
  });
}
