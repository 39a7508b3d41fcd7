"""Fine-tune a small chat model with TRL and LoRA, on two workers and three local servers.

    pip install 'paramserver[transformers]' trl peft
    paramserver launch -n 2 --local-servers run1 -- python examples/pytorch_training/sft_lora.py

You can kill a worker or a server while it runs, or stop the job and repeat the command: training resumes at the same
step. The adapter is written to --output and loads with `peft.AutoPeftModelForCausalLM.from_pretrained`.

To compare the losses with those of DistributedDataParallel, run TRL unchanged:

    torchrun --standalone --nproc-per-node 2 examples/pytorch_training/sft_lora.py --ddp --output smollm-ddp
"""

from __future__ import annotations

import argparse
import json
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any

import torch
import trl
from datasets import Dataset
from peft import LoraConfig
from transformers import AutoModelForCausalLM, AutoTokenizer, set_seed

from paramserver.transformers import fault_tolerant


def read_pairs(path: Path | None) -> list[dict[str, str]]:
    if path is not None:
        return [json.loads(line) for line in path.read_text(encoding="utf-8").splitlines() if line.strip()]
    return [
        {"prompt": f"Explain the Python topic '{topic}'.", "completion": " ".join(text.split("\n", 2)[-1].split()[:60])}
        for topic, text in sorted(topics.items())
    ]


def as_chat(pair: dict[str, str]) -> dict[str, Any]:
    return {
        "prompt": [{"role": "user", "content": pair["prompt"]}],
        "completion": [{"role": "assistant", "content": pair["completion"]}],
    }


def main() -> None:
    parser = argparse.ArgumentParser(description="Fine-tune a language model on pairs of prompts and completions.")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="a name on the Hub, or a path")
    parser.add_argument("--data", type=Path, help="JSON lines with 'prompt' and 'completion' (default: Python's help)")
    parser.add_argument("--steps", type=int, default=30, help="optimizer steps")
    parser.add_argument("--batch-size", type=int, default=2, help="sequences per worker and step")
    parser.add_argument("--length", type=int, default=128, help="the maximum number of tokens per sequence")
    parser.add_argument("--output", default="smollm-lora", help="the adapter's directory, which also names the run")
    parser.add_argument("--ddp", action="store_true", help="use DistributedDataParallel instead of the servers")
    options = parser.parse_args()

    SFTTrainer, SFTConfig, extra = trl.SFTTrainer, trl.SFTConfig, {}
    if not options.ddp:
        SFTTrainer, SFTConfig = fault_tolerant(SFTTrainer, SFTConfig)
        extra = {"optimizer_options": {"store_frozen": False}}  # optional: the base model stays on the workers

    tokenizer = AutoTokenizer.from_pretrained(options.model)
    pairs = read_pairs(options.data)
    set_seed(0)  # the adapter starts from random values
    trainer = SFTTrainer(
        model=AutoModelForCausalLM.from_pretrained(options.model, dtype=torch.float32),
        args=SFTConfig(
            output_dir=options.output,
            max_steps=options.steps,
            max_length=options.length,
            per_device_train_batch_size=options.batch_size,
            learning_rate=1e-3,
            use_cpu=not torch.cuda.is_available(),
            bf16=torch.cuda.is_available(),
            gradient_checkpointing=False,
            logging_steps=1,
            save_strategy="no",  # the servers store every step
            disable_tqdm=True,
        ),
        train_dataset=Dataset.from_list(list(map(as_chat, pairs)) if tokenizer.chat_template else pairs),
        processing_class=tokenizer,
        peft_config=LoraConfig(task_type="CAUSAL_LM", r=8),
        **extra,
    )
    trainer.train()
    trainer.save_model()
    trainer.save_state()
    if trainer.is_world_process_zero():
        print(f"saved the adapter in {options.output}")


if __name__ == "__main__":
    main()
