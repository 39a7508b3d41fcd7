"""Data-parallel training whose workers are actors of Ray, on our servers; it needs the extra `ray`.

    python examples/ray_train.py --servers 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103 --workers 4

Ray places the workers, on one machine or on many, and starts again what dies; the weights lie on the servers. So a
worker that was killed goes on where the model is, and the result is the same to the bit. Where its session file is
(it came back on the same machine, or --session-dir is shared) it has its rank back at once, elsewhere once its lease
has ended. Certificates and an access token are taken from the environment, as every client does.
"""

import argparse
import os

import numpy as np
import ray

import paramserver

FEATURES, BATCH, SEED = 32, 64, 7


class Worker:
    def __init__(self, rank: int, options: argparse.Namespace) -> None:
        self.rank, self.options = rank, options

    def train(self) -> str:
        options = self.options
        os.makedirs(options.session_dir, exist_ok=True)
        session = os.path.join(options.session_dir, f"{options.name}-{self.rank}.session")
        with paramserver.connect(options.servers, session_file=session) as client:
            model = client.model(
                options.name,
                {"w": (FEATURES,)},
                optimizer=paramserver.sgd(0.1),
                ranks=options.workers,
                rank=self.rank,
                initial={"w": np.zeros(FEATURES, np.float32)},
            )
            weights = model.pull()
            for step in model.steps(options.steps):
                if step % 50 == 0:
                    print(f"rank {self.rank} is at step {step}", flush=True)
                random = np.random.default_rng([SEED, self.rank, step])  # a restarted worker draws the same batch again
                x = random.standard_normal((BATCH, FEATURES), dtype=np.float32)
                error = x @ (weights["w"] - np.arange(FEATURES, dtype=np.float32))
                weights = model.push_pull({"w": x.T @ error / BATCH}, step=step).result(timeout=60)
            return str(weights.digest())


Actor = ray.remote(max_restarts=-1, max_task_retries=-1)(Worker)
"""`max_restarts`: Ray starts it again; `max_task_retries`: and calls again what it was doing."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--servers", required=True, help="some of the cluster")
    parser.add_argument("--workers", type=int, default=4, help="actors, a CPU each; their number is part of the model")
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--name", default="ray-train", help="of the model")
    parser.add_argument("--session-dir", default="/tmp/paramserver-ray")
    options = parser.parse_args()
    ours = {name: value for name, value in os.environ.items() if name.startswith("PARAMSERVER_")}
    ray.init(runtime_env={"env_vars": ours})  # RAY_ADDRESS names a cluster; without it Ray begins one here
    workers = [Actor.remote(rank, options) for rank in range(options.workers)]
    (digest,) = set(ray.get([worker.train.remote() for worker in workers]))
    print(f"{options.workers} workers took {options.steps} steps, digest {digest}")


if __name__ == "__main__":
    main()
