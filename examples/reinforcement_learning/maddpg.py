"""Multi-agent DDPG (Lowe et al., 2017): two agents learn to cover two landmarks, one each.

    paramserver launch -n 2 --local-servers maddpg -- python maddpg.py

Each agent has an actor, and a critic that also sees the other agent's action. Each process has its own environments and
replay buffer, and pushes gradients asynchronously. The target networks are stored as a second model, which the servers
gradually move toward the trained weights. The script plots the returns in maddpg.png, so it needs matplotlib.
"""

import argparse
import os
from collections.abc import Callable, Mapping
from functools import partial
from itertools import pairwise

import numpy as np
from matplotlib.figure import Figure

import paramserver

Arrays = Mapping[str, np.ndarray]
AGENTS = 2
STATE = 8  # the state is the positions of both agents and both landmarks
HORIZON = 20  # steps per episode
SPEED = 0.15  # largest move per step along each axis

HIDDEN = 64  # units per hidden layer
BATCH = 128  # transitions per update
DISCOUNT = 0.8  # discount factor for future rewards
NOISE = 0.3  # standard deviation of the exploration noise
TARGET_EVERY = 10  # steps between updates of the target networks
TARGET_RATE = 0.2  # how far each update moves the targets toward the trained weights
EPISODES_KEPT = 2000  # size of the replay buffer

SIZES = {"actor": (STATE, HIDDEN, HIDDEN, 2), "critic": (STATE + 2 * AGENTS, HIDDEN, HIDDEN, 1)}


def initial(seed: int) -> dict[str, np.ndarray]:
    rng = np.random.default_rng(seed)
    weights: dict[str, np.ndarray] = {}
    for net, sizes in ((f"{kind}{agent}", SIZES[kind]) for kind in SIZES for agent in range(AGENTS)):
        for layer, shape in enumerate(pairwise(sizes)):
            weights[f"{net}.w{layer}"] = rng.normal(0, shape[0] ** -0.5, shape).astype(np.float32)
            weights[f"{net}.b{layer}"] = np.zeros(shape[1], np.float32)
    return weights


def forward(weights: Arrays, net: str, x: np.ndarray) -> list[np.ndarray]:
    """Return the network's input, followed by the output of each layer."""
    layers = [x]
    for layer in range(3):
        x = x @ weights[f"{net}.w{layer}"] + weights[f"{net}.b{layer}"]
        layers.append(x := np.maximum(x, 0) if layer < 2 else x)
    return layers


def backward(weights: Arrays, net: str, layers: list[np.ndarray], error: np.ndarray) -> tuple[dict, np.ndarray]:
    """Return the gradients of the network's tensors, and the gradient of its input."""
    gradients: dict[str, np.ndarray] = {}
    for layer in (2, 1, 0):
        gradients |= {f"{net}.w{layer}": layers[layer].T @ error, f"{net}.b{layer}": error.sum(axis=0)}
        error = error @ weights[f"{net}.w{layer}"].T * (layers[layer] > 0 if layer else 1)
    return gradients, error


def act(weights: Arrays, states: np.ndarray) -> np.ndarray:
    """Return the actions of both agents."""
    return np.hstack([np.tanh(forward(weights, f"actor{agent}", states)[-1]) for agent in range(AGENTS)])


def play(policy: Callable[[np.ndarray], np.ndarray], rng: np.random.Generator, episodes: int) -> np.ndarray:
    """Play episodes, and return an array of shape [episode, time, state + actions + next state + reward].

    The reward is the negative sum of the distances from each landmark to its nearest agent.
    """
    states, steps = rng.uniform(-1, 1, (episodes, STATE)), []
    for _ in range(HORIZON):
        actions = np.clip(policy(states), -1, 1)
        next_states = np.hstack([np.clip(states[:, :4] + SPEED * actions, -1, 1), states[:, 4:]])
        distances = np.linalg.norm(
            next_states[:, :4].reshape(-1, 2, 1, 2) - next_states[:, 4:].reshape(-1, 1, 2, 2), axis=3
        )
        steps.append(np.hstack([states, actions, next_states, -distances.min(axis=1).sum(axis=1, keepdims=True)]))
        states = next_states
    return np.stack(steps, axis=1).astype(np.float32)


def score(policy: Callable[[np.ndarray], np.ndarray]) -> float:
    """Return the policy's mean return over 200 fixed episodes."""
    return float(play(policy, np.random.default_rng(0), 200)[..., -1].sum(axis=1).mean())


def compute_gradients(weights: Arrays, targets: Arrays, batch: np.ndarray) -> dict[str, np.ndarray]:
    """Return the gradients of every actor and critic for a batch from the replay buffer."""
    states, actions, next_states, rewards = np.split(batch, [STATE, STATE + 4, 2 * STATE + 4], axis=1)
    next_inputs = np.hstack([next_states, act(targets, next_states)])
    gradients: dict[str, np.ndarray] = {}
    for agent in range(AGENTS):
        actor, critic, own_action = f"actor{agent}", f"critic{agent}", slice(STATE + 2 * agent, STATE + 2 * agent + 2)
        # The critic regresses on the reward plus the target networks' value of the next state.
        inputs = np.hstack([states, actions])
        layers = forward(weights, critic, inputs)
        target_values = rewards + DISCOUNT * forward(targets, critic, next_inputs)[-1]
        gradients |= backward(weights, critic, layers, (layers[-1] - target_values) / BATCH)[0]
        # The actor maximizes its critic's value. The other agent's action comes from the replay buffer.
        layers = forward(weights, actor, states)
        inputs[:, own_action] = np.tanh(layers[-1])
        slope = backward(weights, critic, forward(weights, critic, inputs), np.full_like(rewards, -1))[1][:, own_action]
        error = slope * (1 - inputs[:, own_action] ** 2) + 0.002 * layers[-1]  # the penalty keeps tanh from saturating
        gradients |= backward(weights, actor, layers, error / BATCH)[0]
    return gradients


def main(steps: int, seed: int) -> None:
    rank = int(os.environ.get("RANK", "0"))
    with paramserver.connect(timeout=300) as client:
        start = initial(seed)
        # In asynchronous mode (ASP), the servers apply each push without waiting for the other workers.
        shared: dict = {"mode": paramserver.asp(), "rank": rank, "initial": start}
        model = client.model(f"maddpg-{seed}", start, optimizer=paramserver.adam(2e-3), **shared)
        # SGD on the gradient (target - weights) is Polyak averaging.
        target = client.model(f"maddpg-{seed}-target", start, optimizer=paramserver.sgd(TARGET_RATE), **shared)
        weights, targets, rng = model.pull(), target.pull(), np.random.default_rng([seed, rank, model.step])

        def explore(states: np.ndarray) -> np.ndarray:
            return act(weights, states) + rng.normal(0, NOISE, (len(states), 4))

        replay, curve = play(explore, rng, 100), {}
        for step in model.steps(steps):
            if step % TARGET_EVERY == 0:
                targets = target.push_pull({name: targets[name] - weights[name] for name in start}).result()
                replay = np.concatenate([replay, play(explore, rng, 20)])[-EPISODES_KEPT:]
            if rank == 0 and step % 100 == 0:
                curve[step] = score(partial(act, weights))
                print(f"step {step}/{steps}: return {curve[step]:.1f}", flush=True)
            batch = replay[rng.integers(len(replay), size=BATCH), rng.integers(HORIZON, size=BATCH)]
            weights = model.push_pull(compute_gradients(weights, targets, batch)).result()

    if rank == 0:
        curve[steps] = score(partial(act, weights))
        baseline = score(lambda states: rng.uniform(-1, 1, (len(states), 4)))
        axes = (figure := Figure(layout="constrained")).subplots()
        axes.plot(list(curve), list(curve.values()), marker="o", label="MADDPG")
        axes.axhline(baseline, color="gray", linestyle="--", label="random policy")
        axes.set(xlabel="pushes per worker", ylabel="mean return of 200 episodes")
        axes.legend()
        figure.savefig("maddpg.png")
        print(f"result: return {curve[steps]:.1f}, random policy {baseline:.1f}; see maddpg.png")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=1000, help="pushes per worker")
    parser.add_argument("--seed", type=int, default=1, help="the random seed, which is also part of the models' names")
    main(**vars(parser.parse_args()))
