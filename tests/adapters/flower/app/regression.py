"""A tutorial-style Flower app. The ServerApp reports its progress to a file, and can pause in a round."""

import json
import os
import threading

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp, strategy

PATIENT_S = 300
client = ClientApp()
server = ServerApp()


def initial():
    return ArrayRecord({"w": Array(np.zeros(8, np.float32)), "b": Array(np.ones(1, np.float32))})


def reply(message, partition):
    rng = np.random.default_rng(partition)
    x = rng.normal(partition / 4, size=(20 + 10 * partition, 8)).astype(np.float32)
    w, b = message.content["arrays"].to_numpy_ndarrays()
    error = x @ w + b - x @ np.arange(8, dtype=np.float32)
    rate = message.content["config"].get("lr", 0.0)
    arrays = ArrayRecord(
        {"w": Array(w - rate * x.T @ error / len(x)), "b": Array(b - rate * error.mean(keepdims=True))}
    )
    metrics = MetricRecord({"train_loss": float((error**2).mean()), "num-examples": len(x)})
    return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)


@client.train()
def train(message, context):
    return reply(message, context.node_config["partition-id"])


@server.main()
def main(grid, context):
    import paramserver
    from paramserver.flower import Durable

    config = context.run_config

    def report(**event):
        with open(config["report"], "a") as file:
            print(json.dumps(event | {"pid": os.getpid()}), file=file)

    def aggregated(contents, key):
        """Called in each round after the clients have trained, and before the round is stored."""
        rounds.append(len(rounds) + 1)
        report(trained=sorted(content["metrics"][key] for content in contents))
        if rounds[-1] == config["pause-in"]:
            threading.Event().wait()
        return MetricRecord({"clients": len(contents)})

    rounds = []
    options = {"fraction_train": 0.67, "fraction_evaluate": 0.0, "min_available_nodes": 3}
    inner = getattr(strategy, config["strategy"])(train_metrics_aggr_fn=aggregated, **options)
    with paramserver.connect(timeout=PATIENT_S) as servers:
        durable = Durable(inner, config["name"], servers=servers, seed=config["seed"], wait=PATIENT_S)
        result = durable.start(grid, initial(), config["rounds"], train_config=ConfigRecord({"lr": 0.05}))
    report(final=[array.tobytes().hex() for array in result.arrays.to_numpy_ndarrays()])
