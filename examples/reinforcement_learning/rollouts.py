r"""Reinforcement learning with published weights: a NumPy policy learns CartPole from several rollout processes.

    python examples/reinforcement_learning/rollouts.py 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103 \
        [--versions 100] [--plot rollouts.png]

The learner publishes each version of the policy. Rollout processes pull the newest version, play episodes with it, and
send them to the learner. The learner discards episodes from a policy that is more than four versions old.

To demonstrate elasticity, the script regularly adds and kills rollout processes. If you run it again, it resumes from
the newest published version.
"""

import argparse
import multiprocessing
from collections import Counter
from collections.abc import Iterator
from importlib.util import find_spec
from multiprocessing.connection import Connection, wait

import numpy as np

import paramserver

NAME = "cart-pole"  # the name under which the policy is published
CARTS = 32  # episodes per rollout
STEPS = 200  # maximum length of an episode
MAX_LAG = 4  # the learner drops rollouts that are more than this many versions old
LEARNING_RATE = 0.3

Policy = dict[str, np.ndarray]
Played = tuple[int, list[np.ndarray]]
"""The version of the policy that played, and the arrays from `play`."""


def right_probability(policy: Policy, states: np.ndarray) -> np.ndarray:
    """Return the probability of pushing each cart to the right."""
    return 1 / (1 + np.exp(-(states @ policy["weight"] + policy["bias"])))


def play(policy: Policy, rng: np.random.Generator) -> list[np.ndarray]:
    """Play one episode per cart, until all poles have fallen or the step limit is reached.

    Returns four arrays indexed by [step, cart]: the states, the actions, the probabilities of those actions, and
    whether the pole was still upright.
    """
    carts, upright = rng.uniform(-0.05, 0.05, (CARTS, 4)), np.ones(CARTS, bool)
    trajectory: list[tuple[np.ndarray, ...]] = []
    while upright.any() and len(trajectory) < STEPS:
        right = right_probability(policy, carts)
        actions = rng.random(CARTS) < right
        trajectory.append((carts, actions, np.where(actions, right, 1 - right), upright))
        # The standard CartPole dynamics.
        _, speed, angle, angular_speed = carts.T
        acceleration = (np.where(actions, 10, -10) + 0.05 * angular_speed**2 * np.sin(angle)) / 1.1
        angular_acceleration = (9.8 * np.sin(angle) - np.cos(angle) * acceleration) / (
            2 / 3 - 0.05 * np.cos(angle) ** 2 / 1.1
        )
        acceleration = acceleration - 0.05 * angular_acceleration * np.cos(angle) / 1.1
        carts = carts + 0.02 * np.stack([speed, acceleration, angular_speed, angular_acceleration], axis=1)
        upright = upright & (abs(carts[:, 0]) < 2.4) & (abs(carts[:, 2]) < 0.21)
    return [np.asarray(array, np.float32) for array in zip(*trajectory, strict=True)]


def update_policy(
    policy: Policy, states: np.ndarray, actions: np.ndarray, old_probabilities: np.ndarray, upright: np.ndarray
) -> Policy:
    """Take one policy gradient step. Importance weights correct for actions that an older policy chose."""
    returns = upright[::-1].cumsum(axis=0)[::-1]
    advantages = upright * (
        returns - (returns * upright).sum(axis=1, keepdims=True) / upright.sum(axis=1, keepdims=True)
    )
    right = right_probability(policy, states)
    probabilities = np.where(actions > 0, right, 1 - right)
    logit_gradient = (actions - right) * advantages * np.minimum(probabilities / old_probabilities, 2)
    gradient = {"weight": np.einsum("sc,scf->f", logit_gradient, states), "bias": logit_gradient.sum()}
    norm = np.sqrt(sum(np.square(array).sum() for array in gradient.values())) + 1e-9
    return {
        name: np.asarray(policy[name] + LEARNING_RATE * array / norm, np.float32) for name, array in gradient.items()
    }


def rollout(servers: str, seed: int, learner: Connection) -> None:
    """Run a rollout process, which keeps playing with the newest policy and sends the episodes to the learner."""
    rng = np.random.default_rng(seed)
    with paramserver.connect(servers) as client:
        subscriber = paramserver.Subscriber(client, NAME)
        while True:
            weights = subscriber.pull()
            learner.send((weights.version, play(dict(weights), rng)))


class Rollouts:
    """The rollout processes. Each has its own pipe, so killing one does not affect the others."""

    def __init__(self, servers: str) -> None:
        self.running: dict[Connection, multiprocessing.process.BaseProcess] = {}
        self._servers = servers
        self._started = 0

    def add(self) -> None:
        self._started += 1
        receiver, sender = multiprocessing.Pipe(duplex=False)
        context = multiprocessing.get_context("spawn")
        process = context.Process(target=rollout, args=(self._servers, self._started, sender), daemon=True)
        process.start()
        sender.close()
        self.running[receiver] = process

    def kill(self) -> None:
        """Kill the oldest process, even in the middle of an episode."""
        connection = next(iter(self.running))
        self.running.pop(connection).kill()
        connection.close()

    def played(self) -> Iterator[Played]:
        """Yield batches of episodes as they arrive."""
        while True:
            for ready in wait(list(self.running)):
                if ready not in self.running:
                    continue
                try:
                    batch = ready.recv()
                except EOFError, OSError:  # The process died unexpectedly, so replace it.
                    self.running.pop(ready)
                    self.add()
                else:
                    yield batch


def learn(servers: str, versions: int, rollouts: int) -> list[tuple[int, int, float]]:
    """Train the policy. For each update, return its version, the lag of its data, and the mean episode length."""
    with paramserver.connect(servers, session_file="rollouts.session") as client:
        policy, version, history = {"weight": np.zeros(4, np.float32), "bias": np.zeros((), np.float32)}, 0, []
        # Resume from the newest version if an earlier run published one.
        if NAME in [model.name for model in client.models()] and client.describe(NAME).published:
            newest = paramserver.Subscriber(client, NAME).pull()
            policy, version = dict(newest), newest.version
        with paramserver.Publisher(client, NAME) as publisher:
            publisher.publish(policy, version=version)
            processes = Rollouts(servers)
            for _ in range(rollouts):
                processes.add()
            for played_with, batch in processes.played():
                behind = version - played_with
                if behind > MAX_LAG:
                    continue
                policy, version = update_policy(policy, *batch), version + 1
                publisher.publish(policy, version=version)
                history.append((version, behind, batch[3].sum() / CARTS))
                if len(history) == versions:
                    break
                if len(history) % 10 == 0:
                    progress = f"version {version}: poles stand for {history[-1][2]:.0f} of {STEPS} steps"
                    print(f"{progress}, {behind} behind, {len(processes.running)} rollouts", flush=True)
                    processes.add() if len(history) % 20 else processes.kill()
            while processes.running:
                processes.kill()
    return history


def plot(history: list[tuple[int, int, float]], file: str | None) -> None:
    """Save a chart of the training to `file`. Without a file, print a histogram of the lag."""
    versions, behind, lengths = zip(*history, strict=True)
    if file is None:
        counts = Counter(behind)
        for lag in range(MAX_LAG + 1):
            print(f"{lag} behind {'#' * round(60 * counts[lag] / len(history))} {counts[lag]}")
        return
    from matplotlib import pyplot

    _, (above, below) = pyplot.subplots(2, sharex=True)
    above.plot(versions, lengths)
    above.set_ylabel("steps until poles fall")
    below.plot(versions, behind, ".")
    below.axhline(MAX_LAG, linestyle=":")
    below.set(ylabel="versions behind", xlabel="version")
    pyplot.savefig(file)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("servers", help="comma-separated server addresses")
    parser.add_argument("--versions", type=int, default=100, help="the number of policy updates")
    parser.add_argument("--rollouts", type=int, default=3, help="the initial number of rollout processes")
    parser.add_argument("--plot", metavar="FILE", help="save a chart instead of printing a histogram")
    options = parser.parse_args()
    if options.plot and find_spec("matplotlib") is None:
        parser.error("--plot needs matplotlib: pip install 'paramserver[lab]'")
    plot(learn(options.servers, options.versions, options.rollouts), options.plot)
