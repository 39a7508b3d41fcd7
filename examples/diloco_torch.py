"""DiLoCo with PyTorch: a next-character model, trained by whatever workers there are. The text comes with Python.

    paramserver launch -n 4 --servers 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103 -- python examples/diloco_torch.py

The number of rounds and a name for the model may follow. Start more of them on other machines meanwhile; kill -9 any.
"""

import sys
from pydoc_data.topics import topics

import torch

import paramserver.torch

CONTEXT, BATCH, LOCAL_STEPS = 16, 64, 50
TEXT = torch.frombuffer(bytearray("\n".join(topics.values()), "ascii", "replace"), dtype=torch.uint8).long()
SEEN, UNSEEN = TEXT[:-20_000], TEXT[-20_000:]


def network() -> torch.nn.Module:
    return torch.nn.Sequential(
        torch.nn.Embedding(128, 24),
        torch.nn.Flatten(),
        torch.nn.Linear(24 * CONTEXT, 256),
        torch.nn.GELU(),
        torch.nn.Linear(256, 128),
    )


def loss_at(net: torch.nn.Module, text: torch.Tensor, starts: torch.Tensor) -> torch.Tensor:
    return torch.nn.functional.cross_entropy(net(text[starts[:, None] + torch.arange(CONTEXT)]), text[starts + CONTEXT])


def main(rounds: int, name: str) -> None:
    torch.set_num_threads(1)
    net = network()
    inner = torch.optim.AdamW(net.parameters(), lr=2e-3)
    with paramserver.torch.DiLoCo(net, inner, name=name, sync_every=LOCAL_STEPS) as diloco:
        for _ in diloco.steps(rounds=rounds):
            before = diloco.round
            loss_at(net, SEEN, torch.randint(len(SEEN) - CONTEXT, (BATCH,))).backward()
            inner.step()
            inner.zero_grad()
            if diloco.round > before:
                with torch.no_grad():
                    loss = loss_at(net, UNSEEN, torch.arange(0, len(UNSEEN) - CONTEXT, 10)).item()
                print(f"round {diloco.round} loss {loss:.3f}", flush=True)


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 60, sys.argv[2] if len(sys.argv) > 2 else "diloco-torch")
