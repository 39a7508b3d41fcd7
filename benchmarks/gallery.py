"""Runs the examples as examples/README.md shows them, each in an empty directory, and prints their times and outputs.

    python -m benchmarks.gallery [NAME ...]           the examples whose packages are installed
    python -m benchmarks.gallery --seeds [NAME ...]   the results of the workload examples with five seeds

The commands use the `paramserver` that is installed for this interpreter.
The examples download nothing here, so first fetch the models of the Transformers examples with `hf download`.
"""

from __future__ import annotations

import argparse
import importlib.util
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.common import results
from benchmarks.peers import isolation

SEEDS = (1, 2, 3, 4, 5)
PACKAGES = {"demo": "sklearn", "lab": "matplotlib"}
"""The module to look for, for extras whose module has a different name."""
TOPICS = {
    "pytorch_training": "Train or fine-tune a PyTorch model",
    "custom_loops": "Write your own training loop",
    "elastic_training": "Train with workers that join and leave",
    "embedding_tables": "Use embedding tables",
    "online_learning": "Learn from a stream",
    "reinforcement_learning": "Run reinforcement learning",
}
"""The heading for each directory of examples/."""


class Example(NamedTuple):
    """One example and its command.

    `arguments` may use `$PARAMSERVER_SERVERS`. Links in `summary` are relative to docs/. `result` is a regular
    expression for the output line that has the result.
    """

    name: str
    summary: str
    workers: int = 1
    extras: str = ""
    arguments: str = ""
    result: str = "."
    program: str = "python"
    flags: str = ""
    after: str = ""
    """Another example of the same directory, with its arguments, that must run first."""

    @property
    def path(self) -> Path:
        (path,) = results.ROOT.glob(f"examples/*/{self.name}.py")
        return path

    @property
    def command(self) -> str:
        script = f"{self.program} {self.name}.py {self.arguments}".strip()
        if self.after:
            script = f"python {self.after} && {script}"
        workers = f"-n {self.workers} " if self.workers > 1 else ""
        return f"paramserver launch {self.flags}{workers}--local-servers state -- " + (
            f"sh -c '{script}'" if "$" in script or "&&" in script else script
        )


SERVERS = "$PARAMSERVER_SERVERS"
TORCHRUN = "torchrun --rdzv-backend=c10d --rdzv-endpoint=127.0.0.1:0 --local-addr=127.0.0.1 --nproc-per-node=2"
EXAMPLES = (
    Example("finetune_ddp", "DistilGPT2 with ordinary DDP and [`Run`](guide/run.md).", 2, "transformers",
            "--sequences 6 --batch-size 1", "step 6", flags="--restart-together "),
    Example("embed_torch", "A CNN with [PyTorch](guide/pytorch.md).", 2, "torch", result="digest"),
    Example("finetune_gpt2", "DistilGPT2 with the [Hugging Face Trainer](guide/transformers.md).", 2, "transformers",
            "--steps 5 --batch-size 1", "train_loss"),
    Example("sft_lora", "SmolLM2 with [TRL and LoRA](guide/transformers.md#trl-and-other-subclasses), which need "
            "`pip install trl peft`.", 2, "transformers", "--steps 6 --batch-size 1", "train_loss"),
    Example("nanogpt_muon", "A small GPT with [Muon and an EMA](guide/optimizers.md).", 2, "torch", "--steps 50",
            "digest"),
    Example("embed_jax", "A [JAX](guide/jax.md) loop whose optimizer runs on the servers.", 2, "jax"),
    Example("embed_launch", "A NumPy loop for any number of ranks under the [launcher](guide/launch.md).", 4),
    Example("embed_numpy", "A [NumPy loop](guide/client.md) that manages its own session.", 2, "", f"{SERVERS} $RANK"),
    Example("embed_asyncio", "Two ranks as asyncio tasks in one process.", arguments=SERVERS),
    Example("embed_accumulate", "[Gradient accumulation](guide/partial-gradients.md).", arguments=SERVERS),
    Example("embed_cupy", "A [CuPy](guide/gpus.md#cupy) loop, which uses NumPy without a GPU.", arguments=SERVERS),
    Example("ray_train", "Workers as Ray actors.", 1, "ray", f"--servers {SERVERS} --workers 2 --session-dir sessions",
            "digest"),
    Example("diloco_numpy", "[DiLoCo](guide/diloco.md) in NumPy, with workers that join and leave.", 2, result="loss"),
    Example("diloco_torch", "DiLoCo with PyTorch.", 2, "torch", "10", "loss"),
    Example("diloco_fsdp", "DiLoCo with an FSDP2 group as one worker.", 1, "torch", "--rounds 4", "loss", TORCHRUN),
    Example("keras_cnn", "DiLoCo with [Keras](guide/keras.md).", 2, "keras,torch,demo", "--rounds 5", "accuracy",
            "env KERAS_BACKEND=torch python"),
    Example("rollouts", "Reinforcement learning with [published weights](guide/publish.md).", arguments=SERVERS,
            result="rollouts$"),
    Example("federated", "[Federated averaging](guide/federated.md) with eight clients whose data differ.", 8, "demo"),
    Example("ensemble", "Four models on one cluster, combined by voting, weighted averaging and stacking.", 4, "demo"),
    Example("recommender", "Matrix factorization with [embedding tables](guide/tables-pytorch.md), served while it "
            "trains.", 2, "torch", result="result"),
    Example("dlrm", "TorchRec's DLRM with [its tables on the servers](guide/tables-pytorch.md).", 2, "torchrec",
            result="result"),
    Example("three_days", "A recommender that [gains a feature](guide/changes.md) on day 2.", 1,
            "torchrec", result="day"),
    Example("maddpg", "Multi-agent DDPG with asynchronous updates and shared target networks.", 2, "lab",
            result="result"),
    Example("mapreduce_stats", "Exactly-once statistics over sharded files in a [table](guide/tables.md), with a "
            "worker killed midway.", 4, result="result"),
    Example("clicks", "FTRL on a partitioned stream, with every event counted once. [The tutorial](tutorial-online.md) "
            "also serves it.", arguments="produce stream && python clicks.py train stream", result="reached"),
    Example("deepfm", "A small DeepFM in PyTorch on the stream of `clicks.py`, so copy that file too.", extras="torch",
            after="clicks.py produce stream", arguments="stream", result="loss"),
)  # fmt: skip
BY_NAME = {example.name: example for example in EXAMPLES}
SEEDED = ("federated", "federated --server adam", "ensemble", "maddpg", "mapreduce_stats")


def run(example: Example) -> dict[str, Any]:
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    environment = os.environ | {"PATH": path, "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    environment |= {"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1"}
    command = [*(isolation.prefix() if "ray" in example.extras.split(",") else ()), "/bin/sh", "-c", example.command]
    with tempfile.TemporaryDirectory() as directory:
        for name in (example.path.name, *example.after.split()[:1]):
            shutil.copy(example.path.with_name(name), directory)
        began = time.monotonic()
        done = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True)
        seconds = time.monotonic() - began
        if done.returncode:
            sys.exit(f"{example.command} exited with {done.returncode}:\n{done.stdout[-2000:]}{done.stderr[-4000:]}")

    lines = [re.sub(r"^\[\d+\] ", "", line) for line in done.stdout.splitlines()]
    return {"seconds": round(seconds), "output": [line for line in lines if re.search(example.result, line)][-1]}


def seeded(invocation: str) -> list[dict[str, float]]:
    """Run an example with each seed, and return the named numbers in each result line."""
    name, _, arguments = invocation.partition(" ")
    runs = (run(BY_NAME[name]._replace(arguments=f"{arguments} --seed {seed}", result="result:")) for seed in SEEDS)
    return [
        {what: float(value) for what, value in re.findall(r"(\w[a-z ]+) (-?[\d.]+)", one["output"])} for one in runs
    ]


def section(example: Example) -> str:
    needs = f" Extras: `{example.extras}`." if example.extras else ""
    summary = example.summary.replace("](", "](../docs/")
    link = f"[Source]({example.path.parent.name}/{example.path.name})."
    return f"### {example.name}.py\n\n{summary}{needs} {link}\n\n```sh\n{example.command}\n```"


def page() -> str:
    topics = {directory: [f"## {heading}"] for directory, heading in TOPICS.items()}
    for example in EXAMPLES:
        topics[example.path.parent.name].append(section(example))
    return "\n\n".join(text for sections in topics.values() for text in sections)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME", help="examples, without .py (default: all)")
    parser.add_argument("--seeds", action="store_true", help="measure results with five seeds instead of times")
    options = parser.parse_args()
    if unknown := set(options.names) - set(BY_NAME):
        parser.error(f"unknown examples: {', '.join(sorted(unknown))}")
    for invocation in SEEDED if options.seeds else BY_NAME:
        example = BY_NAME[invocation.split()[0]]
        if options.names and example.name not in options.names:
            continue
        extras = filter(None, example.extras.split(","))
        if missing := [extra for extra in extras if importlib.util.find_spec(PACKAGES.get(extra, extra)) is None]:
            print(f"{invocation}: skipped, because it needs the extras {', '.join(missing)}", flush=True)
            continue
        result = seeded(invocation) if options.seeds else run(example)
        print(f"{invocation}: {result}", flush=True)


if __name__ == "__main__":
    main()
