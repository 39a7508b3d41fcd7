"""Run data-parallel training with Ray actors as the workers.

    pip install 'paramserver[ray]'
    python examples/custom_loops/ray_train.py --servers 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103 --workers 4

Ray schedules the workers on one or more machines, and restarts any that die. The servers store the weights, so a
restarted worker resumes at the current step, and the final weights are bit-identical to an uninterrupted run.

A restarted worker reclaims its rank immediately if it can read its session file, which requires the same machine or a
shared --session-dir. Otherwise, it waits for its old lease to expire. TLS certificates and the access token come from
the usual PARAMSERVER_* environment variables.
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
        """Train a linear regression as one rank, and return the digest of the final weights."""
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
                # The batch depends only on the rank and the step, so a restarted worker draws it again.
                rng = np.random.default_rng([SEED, self.rank, step])
                x = rng.standard_normal((BATCH, FEATURES), dtype=np.float32)
                error = x @ (weights["w"] - np.arange(FEATURES, dtype=np.float32))
                weights = model.push_pull({"w": x.T @ error / BATCH}, step=step).result(timeout=60)
            return str(weights.digest())


# With -1, Ray restarts a dead actor and retries its interrupted call any number of times.
Actor = ray.remote(max_restarts=-1, max_task_retries=-1)(Worker)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--servers", required=True, help="comma-separated addresses of one or more servers")
    parser.add_argument(
        "--workers", type=int, default=4, help="the number of actors, which is the model's number of ranks"
    )
    parser.add_argument("--steps", type=int, default=200, help="optimizer steps")
    parser.add_argument("--name", default="ray-train", help="the model's name")
    parser.add_argument("--session-dir", default="/tmp/paramserver-ray", help="the directory for session files")
    options = parser.parse_args()
    variables = {name: value for name, value in os.environ.items() if name.startswith("PARAMSERVER_")}
    ray.init(runtime_env={"env_vars": variables})  # Ray starts a local cluster unless RAY_ADDRESS is set.
    workers = [Actor.remote(rank, options) for rank in range(options.workers)]
    # All workers finish with the same weights, so there is exactly one digest.
    (digest,) = set(ray.get([worker.train.remote() for worker in workers]))
    print(f"{options.workers} workers took {options.steps} steps, digest {digest}")


if __name__ == "__main__":
    main()
