// Lets a test drive the Node.js example. Each line of input is a JSON list of a command and its arguments, and gets one
// line of JSON in response. Values are returned as hexadecimal bytes, so that the test can compare their bits.

import { createInterface } from "node:readline";
import { Cluster } from "../../examples/node_client/cluster.js";
import * as formats from "../../examples/node_client/formats.js";
import { Model } from "../../examples/node_client/model.js";
import { Reader } from "../../examples/node_client/reader.js";
import { Worker } from "../../examples/node_client/worker.js";

const cluster = await Cluster.connect(process.argv[2].split(","));
const reader = new Reader(process.argv[2].split(","));
let model, worker;

/** Adds 1 to column `rank` of every tensor and of the rows of `keys`, because the rate is 1. */
async function count(keys) {
  const column = (size) => Float32Array.from({ length: size }, (_, at) => (at % model.spec.ranks === worker.rank ? -1 : 0));
  const { tensors } = await model.tensors(worker.want);
  const { rows } = await model.lookup("ids", keys, worker.want);
  if (tensors.w.values[worker.rank] < worker.step || rows.some((row) => row[worker.rank] < worker.step)) {
    throw new Error("a read lacks this rank's pushes");
  }
  const gradient = column(model.tables[0].dim);
  await worker.push({ w: column(model.layout.size) }, { ids: { keys, gradients: keys.map(() => gradient) } });
  return worker.step;
}

const COMMANDS = {
  open: async (name) => void (model = await Model.open(cluster, name)),
  tensors: (want) => model.tensors(want),
  lookup: (table, keys, want) => model.lookup(table, keys.map(BigInt), want),
  getTensors: (name) => reader.tensors(name),
  getRows: (name, table, keys) => reader.rows(name, table, keys.map(BigInt)),
  claim: async (rank) => (worker = await Worker.claim(model, rank)).step,
  close: () => worker.close(),
  push: (gradients, rows) => worker.push(gradients, rows),
  count,

  /** Like `count`, but the first response of each group is lost after the group has applied the push. */
  async countWithLostResponses(keys) {
    const statuses = new Map();
    cluster.push = async (address, frames) => {
      const responses = await Cluster.prototype.push.call(cluster, address, frames);
      const { group } = frames[0].header.hello;
      const repeated = statuses.has(group);
      statuses.set(group, responses.slice(1).map(({ header }) => header.status));
      if (!repeated) throw Object.assign(new Error("lost"), { code: "UNAVAILABLE" });
      return responses;
    };
    await count(keys).finally(() => delete cluster.push);
    return [...new Set([...statuses.values()].flat())];
  },

  /** Like `count`, but the push reaches only the first group. */
  async countPartly(keys) {
    cluster.push = (address, frames) => {
      if (frames[0].header.hello.group !== model.shards[0].group) throw new Error("interrupted");
      return Cluster.prototype.push.call(cluster, address, frames);
    };
    await count(keys).finally(() => delete cluster.push);
  },

  vectors(vectors) {
    const tables = vectors.tables.map((table) => ({ shift: 0, members: [], ...table }));
    const { position, hashes } = formats.locate(tables, "users", vectors.lookup.keys);
    const hashOf = (key) => formats.hashOf(BigInt(key));
    return {
      crc32c: vectors.crc32c.map(({ bytes }) => formats.crc32c(Buffer.from(bytes, "hex"))),
      blocks: formats.layoutOf(vectors.layout).blocks.map(({ start, end }) => [start, end]),
      parts: vectors.parts.map(({ key }) => [`${hashOf(key)}`, formats.partOf(tables[1], hashOf(key), 3)]),
      lookup: formats.packKeys(tables, position, formats.hashesIn(tables[1], hashes, 1, 3)).toString("hex"),
      push: formats.packRows(tables, formats.sumRows(tables, { users: vectors.push }), 1, 3).toString("hex"),
    };
  },
};

const hexadecimal = (_, value) => (value instanceof Float32Array ? formats.bytesOf(value).toString("hex") : value);
for await (const line of createInterface({ input: process.stdin })) {
  const [command, ...words] = JSON.parse(line);
  try {
    console.log(JSON.stringify({ result: (await COMMANDS[command](...words)) ?? null }, hexadecimal));
  } catch (error) {
    console.log(JSON.stringify({ error: error.stack }));
  }
}
cluster.close();
reader.close();
