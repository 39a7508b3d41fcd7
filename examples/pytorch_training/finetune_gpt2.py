"""Fine-tune GPT-2 with the Hugging Face Trainer, on two workers and three local servers.

    pip install 'paramserver[transformers]'
    paramserver launch -n 2 --local-servers run1 -- python examples/pytorch_training/finetune_gpt2.py

You can kill a worker or a server while it runs, or stop the job and repeat the command: training resumes at the same
step. The result is written to --output and loads with `AutoModelForCausalLM.from_pretrained`.

With --lora, which needs `pip install peft`, only small adapters are trained and saved. The frozen base model stays on
the workers.
"""

from __future__ import annotations

import argparse
from pathlib import Path
from pydoc_data.topics import topics

from transformers import AutoModelForCausalLM, AutoTokenizer, set_seed

from paramserver.transformers import Trainer, TrainingArguments  # These replace the classes from Transformers.


def main() -> None:
    parser = argparse.ArgumentParser(description="Fine-tune a causal language model on a text.")
    parser.add_argument("--model", default="distilbert/distilgpt2", help="a name on the Hub, or a directory")
    parser.add_argument("--text", type=Path, help="a UTF-8 file (default: Python's language reference)")
    parser.add_argument("--steps", type=int, default=50, help="optimizer steps")
    parser.add_argument("--batch-size", type=int, default=4, help="sequences per worker and step")
    parser.add_argument("--length", type=int, default=128, help="tokens per sequence")
    parser.add_argument("--output", default="gpt2-finetuned", help="the result's directory, which also names the run")
    parser.add_argument("--lora", action="store_true", help="train LoRA adapters instead of all weights")
    options = parser.parse_args()

    text = options.text.read_text(encoding="utf-8") if options.text else "\n".join(topics.values())
    tokenizer = AutoTokenizer.from_pretrained(options.model)
    tokens = tokenizer(text, verbose=False)["input_ids"]
    starts = range(0, len(tokens) - options.length + 1, options.length)
    sequences = [tokens[start : start + options.length] for start in starts]
    if len(sequences) < 2:
        parser.error(f"the text has {len(tokens)} tokens, but at least {2 * options.length} are needed")
    rows = [{"input_ids": sequence, "labels": sequence} for sequence in sequences]
    held_out = min(16, max(1, len(rows) // 10))

    model = AutoModelForCausalLM.from_pretrained(options.model)
    if options.lora:
        from peft import LoraConfig, get_peft_model

        set_seed(0)  # the adapters start from random values
        model = get_peft_model(model, LoraConfig(task_type="CAUSAL_LM", r=8, fan_in_fan_out=True))

    trainer = Trainer(
        model=model,
        args=TrainingArguments(
            output_dir=options.output,
            max_steps=options.steps,
            per_device_train_batch_size=options.batch_size,
            per_device_eval_batch_size=options.batch_size,
            learning_rate=1e-3 if options.lora else 5e-5,
            logging_steps=1,
            eval_on_start=True,
            eval_strategy="steps",
            eval_steps=options.steps,
            save_strategy="no",  # the servers store every step
            disable_tqdm=True,
        ),
        train_dataset=rows[held_out:],
        eval_dataset=rows[:held_out],
        optimizer_options={"local_update": True, "store_frozen": False},
    )
    trainer.train()
    trainer.save_model()
    if trainer.is_world_process_zero():
        tokenizer.save_pretrained(options.output)
        print(f"saved the model in {options.output}")


if __name__ == "__main__":
    main()
