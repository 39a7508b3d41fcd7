"""DiLoCo with FSDP2: each `torchrun` starts one group of processes, and each group is one worker.

The model is a small next-character transformer, which learns from Python's built-in help text. It trains on GPUs with
NCCL if there are any, and otherwise on the CPU with gloo. Use CUDA_VISIBLE_DEVICES to give each group its own GPUs.
With three servers running, start two groups on this machine, each in its own terminal:

    export PARAMSERVER_SERVERS=127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103 GLOO_SOCKET_IFNAME=lo
    LOOPBACK="--rdzv-backend=c10d --rdzv-endpoint=127.0.0.1:0 --local-addr=127.0.0.1"
    torchrun $LOOPBACK --nproc-per-node=2 examples/elastic_training/diloco_fsdp.py

Each group prints the ID of its first process. Kill one, and torchrun stops that group while the other continues. Then
start the group again with another size. It resumes with the run's weights and learning rate:

    kill -9 PID
    torchrun $LOOPBACK --nproc-per-node=1 examples/elastic_training/diloco_fsdp.py

Save the result, and load it with `strict=True` into a module that is not sharded:

    paramserver model save diloco-fsdp model.safetensors --weights-only
    python examples/elastic_training/diloco_fsdp.py --evaluate model.safetensors     # needs: pip install safetensors
"""

import argparse
import math
import os
from pydoc_data.topics import topics

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import paramserver.torch

CONTEXT = 32  # characters per sequence
WIDTH = 64  # embedding size
GROUP_BATCH = 24  # sequences per step, divided among the processes of a group
WARMUP_STEPS = 20  # steps of learning rate warmup

TEXT = torch.frombuffer(bytearray("\n".join(topics.values()), "ascii", "replace"), dtype=torch.uint8).long()
TRAINING, HELD_OUT = TEXT[:-20_000], TEXT[-20_000:]


class Transformer(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.characters = torch.nn.Embedding(128, WIDTH)
        self.positions = torch.nn.Embedding(CONTEXT, WIDTH)
        self.blocks = torch.nn.ModuleList(
            torch.nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, dropout=0.0, batch_first=True, norm_first=True)
            for _ in range(2)
        )
        self.head = torch.nn.Sequential(torch.nn.LayerNorm(WIDTH), torch.nn.Linear(WIDTH, 128))

    def forward(self, windows: torch.Tensor) -> torch.Tensor:
        """Return the loss of predicting each character from those before it."""
        hidden = self.characters(windows[:, :-1]) + self.positions.weight
        mask = torch.nn.Transformer.generate_square_subsequent_mask(CONTEXT, device=windows.device)
        for block in self.blocks:
            hidden = block(hidden, mask, is_causal=True)
        return torch.nn.functional.cross_entropy(self.head(hidden).flatten(0, 1), windows[:, 1:].flatten())


@torch.no_grad()
def held_out_loss(net: Transformer, device: str) -> float:
    return float(net(HELD_OUT.unfold(0, CONTEXT + 1, 200).to(device)))


def train(name: str, rounds: int, sync_every: int) -> None:
    device = "cuda" if torch.cuda.is_available() else "cpu"
    if device == "cuda":
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl" if device == "cuda" else "gloo")
    is_first, size = dist.get_rank() == 0, dist.get_world_size()

    torch.manual_seed(0)  # All processes of a group must start from the same weights.
    net = Transformer()
    torch.seed()  # From here on, each process draws different batches.
    mesh = init_device_mesh(device, (size,))
    for module in (*net.blocks, net):
        fully_shard(module, mesh=mesh)
    inner = torch.optim.AdamW(net.parameters(), lr=3e-3)
    windows = TRAINING.unfold(0, CONTEXT + 1, 1)

    # DiLoCo hooks into the inner optimizer, and synchronizes the groups after every `sync_every` steps.
    with paramserver.torch.DiLoCo(net, inner, name=name, sync_every=sync_every) as diloco:

        def warmup_and_cosine(_: int) -> float:
            step = diloco.global_step  # The scheduler's own count would restart with this process.
            return min(1.0, (step + 1) / WARMUP_STEPS) * (1 + math.cos(math.pi * step / (rounds * sync_every))) / 2

        scheduler = torch.optim.lr_scheduler.LambdaLR(inner, warmup_and_cosine)
        if is_first:
            rate = scheduler.get_last_lr()[0]
            print(f"pid {os.getpid()}: group of {size} starts at step {diloco.global_step}, lr {rate:.3g}", flush=True)
        for _ in diloco.steps(rounds=rounds):
            previous_round = diloco.round
            net(windows[torch.randint(len(windows), (math.ceil(GROUP_BATCH / size),))].to(device)).backward()
            inner.step()
            inner.zero_grad()
            scheduler.step()
            if diloco.round > previous_round:
                loss = held_out_loss(net, device)  # Every process takes part in a forward pass.
                if is_first:
                    print(f"round {diloco.round}: held-out loss {loss:.4f}", flush=True)
    dist.destroy_process_group()


def evaluate(path: str) -> None:
    from safetensors.torch import load_file  # type: ignore[import-not-found, unused-ignore]

    net = Transformer()
    net.load_state_dict(load_file(path), strict=True)
    print(f"{path}: held-out loss {held_out_loss(net, 'cpu'):.4f}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--name", default="diloco-fsdp", help="the name of the run")
    parser.add_argument("--rounds", type=int, default=40, help="stop when the run has completed this many rounds")
    parser.add_argument("--sync-every", type=int, default=25, help="local steps per round")
    parser.add_argument("--evaluate", metavar="FILE", help="evaluate saved weights instead of training")
    options = parser.parse_args()
    if options.evaluate:
        evaluate(options.evaluate)
    else:
        train(options.name, options.rounds, options.sync_every)
