// Reads or trains a model of the servers in PARAMSERVER_SERVERS.

import { Cluster } from "./cluster.js";
import { Model } from "./model.js";
import { Reader } from "./reader.js";
import { Worker } from "./worker.js";

const USAGE = `usage: node main.js tensors MODEL
       node main.js rows MODEL TABLE KEY...
       node main.js train MODEL RANK STEPS`;
const SERVERS = (process.env.PARAMSERVER_SERVERS || "127.0.0.1:7101").split(",");

const COMMANDS = {
  tensors: (name) => new Reader(SERVERS).tensors(name),
  rows: (name, table, ...keys) => new Reader(SERVERS).rows(name, table, keys.map(BigInt)),

  /** Minimizes (w - 1)^2 / 2 for every weight w, until the rank has pushed `steps` steps. */
  async train(name, rank, steps) {
    const model = await Model.open(await Cluster.connect(SERVERS), name);
    const worker = await Worker.claim(model, Number(rank));
    while (worker.step < Number(steps)) {
      const { tensors } = await model.tensors(worker.want);
      const gradient = ({ name, buffer }) => [name, tensors[name].values.map((weight) => (buffer ? weight : weight - 1))];
      await worker.push(Object.fromEntries(model.layout.tensors.map(gradient)));
    }
    await worker.close();
    model.cluster.close();
    return { rank: worker.rank, step: worker.step };
  },
};

const [command, ...words] = process.argv.slice(2);
if (!Object.hasOwn(COMMANDS, command) || words.length < COMMANDS[command].length) {
  console.error(USAGE);
  process.exit(2);
}
try {
  const result = await COMMANDS[command](...words);
  console.log(JSON.stringify(result, (_, value) => (value instanceof Float32Array ? [...value] : value)));
} catch (error) {
  console.error(error.message);
  process.exit(1);
}
