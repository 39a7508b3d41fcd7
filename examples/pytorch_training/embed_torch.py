r"""Train a convolutional network in PyTorch on any number of ranks, with `DistributedOptimizer`.

    paramserver launch -n 2 --servers 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103 \
        -- python examples/pytorch_training/embed_torch.py

The lines marked with `# +` turn a single-process script into a distributed one. Try killing a worker or a server with
`kill -9`: the losses and the final weights are bit-identical to an uninterrupted run.

Two optional arguments set the number of steps and the model's name.
"""

import os
import sys

import torch

import paramserver.torch  # +

BATCH, SEED = 16, 7
RANK, RANKS = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))


def network() -> torch.nn.Module:
    torch.manual_seed(SEED)
    return torch.nn.Sequential(
        torch.nn.Conv2d(1, 8, 3, padding=1),
        torch.nn.ReLU(),
        torch.nn.MaxPool2d(2),
        torch.nn.Conv2d(8, 16, 3, padding=1),
        torch.nn.ReLU(),
        torch.nn.Flatten(),
        torch.nn.Linear(16 * 16, 10),
    )


def batch(step: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Return a batch that depends only on the rank and the step, so that a restarted worker repeats it exactly."""
    class_patterns = torch.randn(10, 1, 8, 8, generator=torch.Generator().manual_seed(SEED))
    generator = torch.Generator().manual_seed(1000 * step + RANK)
    labels = torch.randint(10, (BATCH,), generator=generator)
    return class_patterns[labels] + torch.randn(BATCH, 1, 8, 8, generator=generator), labels


def main(steps: int, name: str) -> None:
    torch.set_num_threads(1)  # One thread always sums in the same order, which makes runs bit-identical.
    net = network()
    # This replaces torch.optim.Adam(net.parameters(), lr=1e-3).
    optimizer = paramserver.torch.DistributedOptimizer(paramserver.adam(1e-3), net.named_parameters(), name=name)  # +
    for step in optimizer.model.steps(steps):  # + A restarted worker resumes at the model's current step.
        images, labels = batch(step)
        optimizer.zero_grad()
        loss = torch.nn.functional.cross_entropy(net(images), labels)
        loss.backward()
        optimizer.step()
        print(f"step {step} loss {loss.item():.9g}")
    print(f"step {optimizer.model.step}, digest {optimizer.model.pull().digest()}")
    optimizer.close()


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 200, sys.argv[2] if len(sys.argv) > 2 else f"embed-torch-{RANKS}")
