r"""Elastic training with DiLoCo in PyTorch: any number of workers train a next-character model.

    paramserver launch -n 4 --servers 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103 \
        -- python examples/elastic_training/diloco_torch.py

Each worker takes 50 local steps per round, and then synchronizes through the servers. While the job runs, you can kill
any worker or start more on other machines. The training data is Python's built-in help text.

Two optional arguments set the number of rounds and the model's name.
"""

import sys
from pydoc_data.topics import topics

import torch

import paramserver.torch

CONTEXT, BATCH, LOCAL_STEPS = 16, 64, 50
TEXT = torch.frombuffer(bytearray("\n".join(topics.values()), "ascii", "replace"), dtype=torch.uint8).long()
TRAINING, HELD_OUT = TEXT[:-20_000], TEXT[-20_000:]


def network() -> torch.nn.Module:
    return torch.nn.Sequential(
        torch.nn.Embedding(128, 24),
        torch.nn.Flatten(),
        torch.nn.Linear(24 * CONTEXT, 256),
        torch.nn.GELU(),
        torch.nn.Linear(256, 128),
    )


def loss_at(net: torch.nn.Module, text: torch.Tensor, starts: torch.Tensor) -> torch.Tensor:
    """Return the loss of predicting the character after each window that begins at `starts`."""
    return torch.nn.functional.cross_entropy(net(text[starts[:, None] + torch.arange(CONTEXT)]), text[starts + CONTEXT])


def main(rounds: int, name: str) -> None:
    torch.set_num_threads(1)
    net = network()
    inner = torch.optim.AdamW(net.parameters(), lr=2e-3)
    # DiLoCo hooks into the inner optimizer, so the loop below is an ordinary training loop.
    with paramserver.torch.DiLoCo(net, inner, name=name, sync_every=LOCAL_STEPS) as diloco:
        for _ in diloco.steps(rounds=rounds):
            previous_round = diloco.round
            loss_at(net, TRAINING, torch.randint(len(TRAINING) - CONTEXT, (BATCH,))).backward()
            inner.step()
            inner.zero_grad()
            if diloco.round > previous_round:  # This step completed a round, so `net` now has the shared weights.
                with torch.no_grad():
                    loss = loss_at(net, HELD_OUT, torch.arange(0, len(HELD_OUT) - CONTEXT, 10)).item()
                print(f"round {diloco.round} loss {loss:.3f}", flush=True)


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 60, sys.argv[2] if len(sys.argv) > 2 else "diloco-torch")
