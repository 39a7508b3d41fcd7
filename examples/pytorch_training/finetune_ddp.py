"""Fine-tune DistilGPT2 with ordinary DDP, and let `Run` store the job's state.

    pip install 'paramserver[transformers]'
    paramserver launch --restart-together -n 2 --local-servers state -- python examples/pytorch_training/finetune_ddp.py

You can kill a worker or a server while it runs, or stop the job and repeat the command. Training resumes from the last
stored version. Only the three lines that are marked with "Run" differ from a plain DDP script.
"""

from __future__ import annotations

import argparse
import os
from pathlib import Path
from pydoc_data.topics import topics

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler
from transformers import AutoModelForCausalLM, AutoTokenizer

import paramserver.torch  # Run


def main() -> None:
    parser = argparse.ArgumentParser(description="Fine-tune a causal language model on a text.")
    parser.add_argument("--model", default="distilbert/distilgpt2", help="a name on the Hub, or a directory")
    parser.add_argument("--text", type=Path, help="a UTF-8 file (default: Python's language reference)")
    parser.add_argument("--epochs", type=int, default=2, help="passes over the sequences")
    parser.add_argument("--sequences", type=int, default=200, help="the maximum number of sequences to train on")
    parser.add_argument("--batch-size", type=int, default=4, help="sequences per worker and step")
    parser.add_argument("--length", type=int, default=128, help="tokens per sequence")
    parser.add_argument("--name", default="gpt2-ddp", help="the run's name, and the directory for the result")
    options = parser.parse_args()

    device = torch.device(f"cuda:{os.environ['LOCAL_RANK']}" if torch.cuda.is_available() else "cpu")
    if device.type == "cuda":
        torch.cuda.set_device(device)
    if not dist.is_initialized():
        dist.init_process_group("nccl" if device.type == "cuda" else "gloo")
    torch.manual_seed(dist.get_rank())

    text = options.text.read_text(encoding="utf-8") if options.text else "\n".join(topics.values())
    tokenizer = AutoTokenizer.from_pretrained(options.model)
    tokens = torch.tensor(tokenizer(text, verbose=False)["input_ids"])
    if len(tokens) < options.length:
        parser.error(f"the text has {len(tokens)} tokens, but at least {options.length} are needed")
    sequences = tokens.unfold(0, options.length, options.length)[: options.sequences]
    sampler = DistributedSampler(sequences)
    loader = DataLoader(sequences, options.batch_size, sampler=sampler)

    model = AutoModelForCausalLM.from_pretrained(options.model).to(device).train()
    net = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(net.parameters(), lr=5e-5)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, options.epochs * len(loader))

    run = paramserver.torch.Run(options.name, net=net, optimizer=optimizer, scheduler=scheduler, loader=loader)  # Run
    for epoch in run.epochs(options.epochs):  # Run
        sampler.set_epoch(epoch)
        for batch in loader:
            inputs = batch.to(device)
            optimizer.zero_grad()
            loss = net(inputs, labels=inputs).loss
            loss.backward()
            torch.nn.utils.clip_grad_norm_(net.parameters(), 1.0)
            optimizer.step()
            scheduler.step()
            if dist.get_rank() == 0:
                print(f"step {scheduler.last_epoch}: loss {loss.item():.4f}", flush=True)

    if dist.get_rank() == 0:
        model.save_pretrained(options.name)
        tokenizer.save_pretrained(options.name)
        print(f"saved the model in {options.name}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
