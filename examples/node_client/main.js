// Reads or trains a model of the servers in PARAMSERVER_SERVERS.

import { Cluster } from "./cluster.js";
import { Model } from "./model.js";
import { Worker } from "./worker.js";

const USAGE = `usage: node main.js tensors MODEL
       node main.js rows MODEL TABLE KEY...
       node main.js train MODEL RANK STEPS`;

const print = (result) => console.log(JSON.stringify(result, (_, value) => (value instanceof Float32Array ? [...value] : value)));

const COMMANDS = {
  tensors: async (model) => print(await model.tensors()),
  rows: async (model, table, ...keys) => print(await model.lookup(table, keys.map(BigInt))),

  /** Minimizes (w - 1)^2 / 2 for every weight w, until the rank has pushed `steps` steps. */
  async train(model, rank, steps) {
    const worker = await Worker.claim(model, Number(rank));
    while (worker.step < Number(steps)) {
      const { tensors } = await model.tensors(worker.want);
      const gradient = ({ name, buffer }) => [name, tensors[name].values.map((weight) => (buffer ? weight : weight - 1))];
      await worker.push(Object.fromEntries(model.layout.tensors.map(gradient)));
    }
    await worker.close();
    print({ rank: worker.rank, step: worker.step });
  },
};

const [command, name, ...rest] = process.argv.slice(2);
if (!Object.hasOwn(COMMANDS, command) || !name || rest.length < COMMANDS[command].length - 1) {
  console.error(USAGE);
  process.exit(2);
}
try {
  const cluster = await Cluster.connect((process.env.PARAMSERVER_SERVERS || "127.0.0.1:7101").split(","));
  await COMMANDS[command](await Model.open(cluster, name), ...rest);
  cluster.close();
} catch (error) {
  console.error(error.message);
  process.exit(1);
}
