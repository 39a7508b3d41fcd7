"""`fault_tolerant` with TRL, PEFT, `Seq2SeqTrainer` and a user's subclass, against the unchanged classes.

This file is also the workers' script.
"""

import dataclasses
import os
import runpy
import signal
import sys
from pathlib import Path
from types import SimpleNamespace

os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"  # every trainer of TRL would report its use

import datasets
import peft
import pytest
import tokenizers
import torch
import transformers
import trl
from safetensors.torch import load_file

from benchmarks.common.gloo import exit_without_teardown
from paramserver.errors import InvalidArgument
from paramserver.lab.cluster import Cluster
from paramserver.processes.child import Child
from paramserver.transformers import Trainer, TrainingArguments, fault_tolerant
from tests.adapters.forked.python import python
from tests.adapters.frameworks.transformers_helpers import ROOT, assert_close, history
from tests.adapters.loop_warnings import loop_warnings

WORDS = ["one", "two", "three", "four", "five", "six", "seven", "eight"]
SETTINGS = {
    "max_steps": 4,
    "per_device_train_batch_size": 2,
    "gradient_accumulation_steps": 2,
    "learning_rate": 1e-2,
    "logging_steps": 2,
    "bf16": False,
    "use_cpu": True,
    "disable_tqdm": True,
}


@pytest.fixture(scope="module")
def servers():
    with Cluster(1) as cluster:
        yield cluster.endpoints


def tokenizer():
    letters = {letter: index for index, letter in enumerate("?$abcdefghijklmnopqrstuvwxyz ")}
    bpe = tokenizers.Tokenizer(tokenizers.models.BPE(letters, [], unk_token="?"))
    return transformers.PreTrainedTokenizerFast(tokenizer_object=bpe, pad_token="?", eos_token="$")


def llama():
    transformers.set_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    tokens = {"vocab_size": 32, "pad_token_id": 0, "bos_token_id": None, "eos_token_id": 1}
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(**sizes, **tokens))


def texts(*columns):
    """Rows of different lengths, so that the metrics of a single rank differ from those of all."""
    return datasets.Dataset.from_list(
        [
            {
                column: " ".join(WORDS[row % 8 :][: 1 + (row + at) % 3]) + " " * (at + 1)
                for at, column in enumerate(columns)
            }
            for row in range(32)
        ]
    )


def lora():
    return peft.LoraConfig(task_type="CAUSAL_LM", r=2, lora_dropout=0.1)


def sft(port, output, **options):
    trainer, config = port(trl.SFTTrainer, trl.SFTConfig)
    data = {"train_dataset": texts("prompt", "completion"), "processing_class": tokenizer()}
    return trainer(llama(), config(output, **SETTINGS), peft_config=lora(), **data, **options)


def dpo(port, output, **options):
    trainer, config = port(trl.DPOTrainer, trl.DPOConfig)
    rows = texts("prompt", "chosen", "rejected")
    data = {"train_dataset": rows, "eval_dataset": rows.select(range(2)), "processing_class": tokenizer()}
    return trainer(llama(), args=config(output, **SETTINGS), peft_config=lora(), **data, **options)


def seq2seq(port, output, **options):
    trainer, config = port(transformers.Seq2SeqTrainer, transformers.Seq2SeqTrainingArguments)
    transformers.set_seed(0)
    sizes = {"d_model": 16, "d_kv": 8, "d_ff": 16, "num_layers": 1, "num_heads": 2}
    model = transformers.T5ForConditionalGeneration(
        transformers.T5Config(vocab_size=32, decoder_start_token_id=0, **sizes)
    )
    rows = [{"input_ids": row, "labels": row.flip(0)} for row in torch.randint(2, 32, (16, 6))]
    args = config(output, predict_with_generate=True, generation_max_length=4, eval_strategy="epoch", **SETTINGS)
    data = {"train_dataset": rows, "eval_dataset": rows[:2]}
    return trainer(
        model, args, compute_metrics=lambda evaluation: {"sum": evaluation.predictions.sum()}, **data, **options
    )


@dataclasses.dataclass
class OwnArguments(transformers.TrainingArguments):
    decay: float = 0.5


class OwnTrainer(transformers.Trainer):
    """A subclass with an extra argument, a counter, and a step that uses collectives and does not call super()."""

    def __init__(self, scale, **keywords):
        super().__init__(**keywords)
        self.scale, self.batches = scale, 0

    def training_step(self, model, inputs, num_items_in_batch=None):
        self.batches += 1
        accelerator = self.accelerator
        tokens = accelerator.pad_across_processes(inputs["input_ids"][:, accelerator.process_index :], dim=1)
        mean = accelerator.reduce(accelerator.gather(tokens).float().mean() + accelerator.process_index, "mean")
        loss = self.compute_loss(model, inputs, num_items_in_batch=num_items_in_batch)
        loss = loss * self.scale / mean * self.args.decay**self.batches
        accelerator.backward(loss)
        return loss.detach()


def own(port, output, **options):
    trainer, config = port(OwnTrainer, OwnArguments)
    model = llama()
    rows = [{"input_ids": row, "labels": row} for row in torch.randint(2, 32, (32, 6))]
    return trainer(8.0, model=model, args=config(output, decay=0.9, **SETTINGS), train_dataset=rows, **options)


def unchanged(*classes):
    return classes


class Interrupted(Exception):
    pass


class Interrupt(transformers.TrainerCallback):
    def on_pre_optimizer_step(self, args, state, control, **_):
        if state.global_step == 3:  # between two log entries
            raise Interrupted


@pytest.mark.parametrize("make", [sft, dpo, seq2seq, own])
@pytest.mark.rotating(2)
def test_an_interrupted_run_of_one_rank_matches_the_unchanged_class(servers, tmp_path, make):
    """A run is interrupted between two log entries. Its log and saved argument type match the original trainer."""
    stock = make(unchanged, tmp_path / "stock")
    stock.train()
    settings = {"name": make.__name__, "servers": servers}
    with pytest.raises(Interrupted):
        make(fault_tolerant, tmp_path / "ours", callbacks=[Interrupt()], **settings).train()
    ours = make(fault_tolerant, tmp_path / "ours", **settings)
    ours.train()
    assert isinstance(ours, type(stock))
    assert_close(history(ours), history(stock))
    saved = torch.load(tmp_path / "ours/checkpoint-4/training_args.bin", weights_only=False)
    assert (type(saved), saved.max_steps) == (type(stock.args), 4)


def test_ported_classes_can_be_ported_again_and_derived_from():
    """`fault_tolerant` is idempotent, and a subclass of its result keeps the original field defaults."""
    assert fault_tolerant(transformers.Trainer, transformers.TrainingArguments) == (Trainer, TrainingArguments)
    config = fault_tolerant(trl.SFTConfig)
    assert fault_tolerant(config) is config
    derived = dataclasses.dataclass(type("Derived", (config,), {}))
    defaults = [
        {field.name: field.default for field in dataclasses.fields(config_class)}
        for config_class in (derived, trl.SFTConfig)
    ]
    assert defaults[0] == defaults[1]


def test_fault_tolerant_rejects_unsupported_classes_and_options(tmp_path):
    """A train() without super(), an instance instead of a class, and `sync_ref_model` each raise with the cause."""

    class OwnLoop(transformers.Trainer):
        def train(self):
            return transformers.Trainer.train(self)

    with pytest.raises(InvalidArgument, match=r"OwnLoop\.train\(\) does not call super"):
        fault_tolerant(OwnLoop)
    with pytest.raises(InvalidArgument, match="received a OwnArguments"):
        fault_tolerant(OwnArguments(tmp_path))
    with pytest.raises(InvalidArgument, match="sync_ref_model"):
        fault_tolerant(trl.DPOConfig)(tmp_path, sync_ref_model=True, **SETTINGS)


# --- two ranks


class Kill(transformers.TrainerCallback):
    """In the third step of the first run, rank 1 kills a server and then itself."""

    def on_pre_optimizer_step(self, args, state, control, **_):
        marker = Path(sys.argv[-1]).parent / "killed"
        if (args.process_index, state.global_step) == (1, 2) and not marker.exists():
            marker.touch()
            os.kill(int(os.environ["SERVER_PID"]), signal.SIGKILL)
            os.kill(os.getpid(), signal.SIGKILL)


class Collectives(transformers.TrainerCallback):
    """Calls `torch.distributed` in each part of the loop. A restarted rank repeats some of these calls."""

    def on_train_begin(self, args, state, control, **_):
        total = torch.tensor(args.process_index + 1)
        torch.distributed.all_reduce(total)
        assert total == 3

    on_epoch_begin = on_step_begin = on_step_end = on_epoch_end = on_train_end = on_train_begin


def train_all(directory, system):
    sys.argv[1:] = ["--model", str(directory / "tiny"), "--steps", "4", *["--ddp"] * (system == "ddp")]
    sys.argv += ["--output", str(directory / f"example-{system}")]
    runpy.run_path(str(ROOT / "examples/pytorch_training/sft_lora.py"), run_name="__main__")
    for make in (dpo, own):
        trainer = make(unchanged if system == "ddp" else fault_tolerant, directory / f"{make.__name__}-{system}")
        trainer.train()
        trainer.save_state()


def job(directory):
    transformers.trainer.DEFAULT_CALLBACKS += [Kill, Collectives]
    torch.distributed.init_process_group("paramserver")
    train_all(directory, "ours")
    torch.distributed.destroy_process_group()
    ranks = {"rank": int(os.environ["RANK"]), "world_size": 2}
    torch.distributed.init_process_group("gloo", init_method=f"file://{directory}/store", **ranks)
    train_all(directory, "ddp")
    exit_without_teardown()


@pytest.mark.timeout(600)
@pytest.mark.long  # test_transformers.py kills the ranks of a Trainer in CI.
def test_two_ranks_match_ddp_through_a_killed_server_and_worker(tmp_path):
    """A server and a worker are killed during SFT. The logs of three trainers and the LoRA adapter match DDP."""
    tokenizer().save_pretrained(tmp_path / "tiny")
    llama().save_pretrained(tmp_path / "tiny")
    with Cluster() as cluster:
        environment = {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(ROOT), "GLOO_SOCKET_IFNAME": "lo"}
        environment["SERVER_PID"] = str(cluster.servers[cluster.leader_of(0)].pid)
        command = [
            sys.executable,
            "-m",
            "paramserver",
            "launch",
            "-n",
            "2",
            "--servers",
            cluster.endpoints,
            "--cold-restarts",
        ]
        command += ["--", python(), __file__, str(tmp_path)]
        child = Child("job", command, tmp_path / "job.log", environment=environment)
        child.start()
        try:
            assert child.wait(500) == 0, child.output()
        finally:
            child.terminate()
    assert "restart 1 of 3" in child.output()
    assert "restart 2 of 3" not in child.output()
    assert not loop_warnings(child.output())

    for run, metric in (("example", "mean_token_accuracy"), ("dpo", "rewards/margins"), ("own", "loss")):
        ours, ddp = (
            transformers.TrainerState.load_from_json(tmp_path / f"{run}-{system}/trainer_state.json")
            for system in ("ours", "ddp")
        )
        assert metric in ddp.log_history[0]
        assert_close(*(history(SimpleNamespace(state=state)) for state in (ours, ddp)))
    adapters = [load_file(tmp_path / f"example-{system}/adapter_model.safetensors") for system in ("ours", "ddp")]
    torch.testing.assert_close(*adapters, rtol=1e-3, atol=1e-5)
    tuned = peft.AutoPeftModelForCausalLM.from_pretrained(tmp_path / "example-ours")
    tokens = torch.arange(8)[None]
    assert not torch.equal(tuned(tokens).logits, llama()(tokens).logits)


if __name__ == "__main__":
    job(Path(sys.argv[1]))
