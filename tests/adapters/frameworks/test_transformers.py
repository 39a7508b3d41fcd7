"""`paramserver.transformers.Trainer` against the stock Trainer, with real servers and real launchers.

This file is also the workers' script. Importing Transformers is slow, so each job makes several runs.
"""

from __future__ import annotations

import json
import os
import pickle
import runpy
import signal
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import tokenizers
import torch
import transformers
from safetensors.torch import load_file

from benchmarks.common.gloo import exit_without_teardown
from paramserver.errors import FailedPrecondition, InvalidArgument
from paramserver.lab.cluster import Cluster
from paramserver.processes.child import Child
from paramserver.transformers import Trainer, TrainingArguments
from tests.adapters.forked.python import python
from tests.adapters.frameworks.transformers_helpers import ROOT, assert_close, history, make, rows, tiny
from tests.adapters.loop_warnings import loop_warnings
from tests.adapters.new_process import new_process
from tests.sampling import sample

TIMEOUT_S = 500.0

pytestmark = pytest.mark.timeout(600)


@pytest.fixture(scope="module")
def servers() -> Iterator[str]:
    with Cluster(1) as cluster:
        yield cluster.endpoints


def noisy(features: list[dict[str, Any]]) -> dict[str, Any]:
    batch = transformers.default_data_collator(features)
    batch["input_ids"] = batch["input_ids"].masked_fill(torch.rand(batch["input_ids"].shape) < 0.2, 0)
    return batch


# --- one rank


@pytest.mark.parametrize("max_grad_norm", sample([1.0, 0.0], 1))
def test_one_rank_matches_the_stock_trainer(servers: str, tmp_path: Path, max_grad_norm: float) -> None:
    """With and without clipping, the training log and the evaluation loss match the stock Trainer."""
    stock = make(tmp_path / "stock", stock=True, dropout=0.1, max_grad_norm=max_grad_norm)
    stock.train()
    settings = {"servers": servers, "name": f"one-{max_grad_norm}"}
    ours = make(tmp_path / "ours", dropout=0.1, max_grad_norm=max_grad_norm, given=settings)
    ours.train()
    assert_close(history(ours), history(stock))
    assert ours.evaluate()["eval_loss"] == pytest.approx(stock.evaluate()["eval_loss"], rel=1e-4)


def test_the_default_arguments_of_transformers_work(servers: str, tmp_path: Path) -> None:
    args = transformers.TrainingArguments(str(tmp_path / "defaults"))
    trainer = Trainer(tiny(0.1), args, train_dataset=rows(8), servers=servers)
    assert trainer.train().global_step == 3
    assert (tmp_path / "defaults/checkpoint-3/model.safetensors").exists()
    assert trainer.train().global_step == 3, "a second call resumes the finished run"


@pytest.mark.parametrize(("optim", "first"), [("adamw_torch", 3), ("adafactor", 5)])
@pytest.mark.rotating(1)
def test_a_job_moves_from_the_stock_trainer_and_back(servers: str, tmp_path: Path, optim: str, first: int) -> None:
    """A run resumes from a stock checkpoint, and the stock Trainer resumes from ours. Both reach the same weights."""

    class Fail(transformers.TrainerCallback):
        def __init__(self, step: int) -> None:
            self.step = step

        def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            if state.global_step == self.step:
                raise InterruptedError

    def train(name: str, checkpoint: str | None, fails_at: int = -1) -> Any:
        settings = {"servers": servers, "callbacks": [Fail(fails_at)]} if name == optim else None
        trainer = make(tmp_path / name, stock=not settings, dropout=0.1, given=settings, optim=optim, save_steps=1)
        trainer.train(checkpoint and str(tmp_path / checkpoint))
        return trainer.model.lm_head.weight

    train("stock", None)
    expected = train("resumed", f"stock/checkpoint-{first}")
    for step in (first, 7, 8):
        with pytest.raises(InterruptedError):
            train(optim, f"stock/checkpoint-{first}", step)
    torch.testing.assert_close(train(optim, f"{optim}/checkpoint-6"), expected)
    torch.testing.assert_close(train("back", f"{optim}/checkpoint-7"), expected)


def test_the_main_process_runs_first(servers: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Rank 1 is started first, but `main_process_first()` lets rank 0 enter the block before it."""

    def prepare(args: Any) -> None:
        with args.main_process_first():
            order.append(args.process_index)

    order, ranks = [], []
    for name, value in {"PARAMSERVER_SERVERS": servers, "PARAMSERVER_LAUNCH": "first.1", "WORLD_SIZE": "2"}.items():
        monkeypatch.setenv(name, value)
    for rank in "10":
        monkeypatch.setenv("RANK", rank)
        ranks.append(TrainingArguments(str(tmp_path), use_cpu=True))
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(prepare, ranks))
    assert order == [0, 1]


def test_a_run_resumes_only_with_matching_arguments(servers: str, tmp_path: Path) -> None:
    """An unrelated checkpoint, fewer steps or a new data seed raises. The same arguments or more epochs resume."""

    def again(**options: Any) -> Any:
        return make(tmp_path / "again", given={"servers": servers}, **options)

    first = again()
    first.train()
    with pytest.raises(FailedPrecondition, match=r"older \(step 3\)"):
        again().train(str((tmp_path / "again/checkpoint-3").rename(tmp_path / "elsewhere")))
    (tmp_path / "again/checkpoint-10/optimizer.pt").unlink()
    with pytest.raises(FailedPrecondition, match=r"newer \(step 10\)"):
        make(tmp_path / "again", given={"servers": servers, "name": "empty"}).train(True)
    with pytest.raises(FailedPrecondition, match="ends at step 4"):
        again(max_steps=4).train()
    with pytest.raises(FailedPrecondition, match="data seed was 42 and is now 1"):
        again(data_seed=1).train()
    finished = again()
    finished.train(True)
    assert_close(history(finished), history(first))
    torch.testing.assert_close(finished.model.state_dict(), first.model.state_dict(), rtol=0, atol=0)
    assert again(num_train_epochs=3).train().global_step == 15


def test_a_fold_or_trial_does_not_inherit_an_earlier_run(servers: str, tmp_path: Path, monkeypatch: Any) -> None:
    """Reusing a name raises in the same process, or with different data or hyperparameters. A plain restart works."""

    def trial(fold: int = 0, seed: int = 0, **options: Any) -> Any:
        settings = {"servers": servers, "train_dataset": rows(20)[fold::2]}
        trainer = make(tmp_path / f"fold{fold}/folds", given=settings, **{"max_steps": 2} | options)
        trainer.model.lm_head.weight.data += seed
        return trainer.train()

    new_process(monkeypatch)
    trial()
    with pytest.raises(FailedPrecondition, match="this process has opened it before"):
        trial(seed=1)
    with pytest.raises(FailedPrecondition, match=r"max_grad_norm was 1\.0 and is now 2\.0"):
        trial(max_grad_norm=2.0, max_steps=3)
    new_process(monkeypatch)
    with pytest.raises(FailedPrecondition, match=r"the training data differs(.|\n)*name="):
        trial(fold=1)
    new_process(monkeypatch)
    with pytest.raises(FailedPrecondition, match=r"lr of parameter group 0 was 0\.01 and is now 0\.1"):
        trial(learning_rate=0.1, max_steps=3)
    new_process(monkeypatch)
    assert trial(seed=1).global_step == 2, "a restart may have other initial weights"


@pytest.mark.parametrize(
    "option",
    [{"deepspeed": "ds.json"}, {"fsdp": True}, {"fp16": True}, {"auto_find_batch_size": True}],
    ids=lambda option: next(iter(option)),
)
def test_unsupported_arguments_are_rejected(tmp_path: Path, option: dict[str, Any]) -> None:
    with pytest.raises(InvalidArgument, match=next(iter(option))):
        TrainingArguments(str(tmp_path), **option)


def test_unsupported_optimizers_and_data_are_rejected(servers: str, tmp_path: Path) -> None:
    """SparseAdam, an IterableDataset and an unsharded custom loader each raise with the cause."""

    class Stream(torch.utils.data.IterableDataset):
        def __iter__(self) -> Iterator[Any]:
            return iter(rows(4))

    with pytest.raises(InvalidArgument, match="SparseAdam"):
        make(tmp_path, given={"servers": servers, "optimizer_cls_and_kwargs": (torch.optim.SparseAdam, {})}).train()
    with pytest.raises(InvalidArgument, match="IterableDataset"):
        make(tmp_path, max_steps=2, given={"servers": servers, "train_dataset": Stream()}).train()
    trainer = make(tmp_path, given={"servers": servers})
    trainer.get_train_dataloader = lambda: torch.utils.data.DataLoader(rows(4))
    with pytest.raises(InvalidArgument, match="same batches"):
        trainer.train()


# --- two ranks


def run_job(launcher: list[str], job: str, directory: Path, **environment: str) -> str:
    environment |= {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(ROOT)}
    program = python() if launcher[0] == "torch.distributed.run" else sys.executable
    command = [program, "-m", *launcher, __file__, job, str(directory)]
    child = Child(job, command, directory / "job.log", environment=environment)
    child.start()
    try:
        assert child.wait(TIMEOUT_S) == 0, child.output()
    finally:
        child.terminate()
    return child.output()


def train_and_report(trainer: Any, directory: Path, run: str) -> None:
    trainer.train()
    result = {"history": history(trainer), "weights": trainer.model.state_dict()}
    torch.save(result, directory / f"{run}-{os.environ['RANK']}.pt")


def compare_with_ddp(directory: Path) -> None:
    train_and_report(make(directory / "torchrun", dropout=0.1), directory, "ours")
    assert not torch.distributed.is_initialized()
    # DDP splits the evaluation batch of 8 sequences that each of our ranks evaluates completely.
    stock = make(directory / "ddp", stock=True, dropout=0.1, per_device_eval_batch_size=4)
    with pytest.raises(FailedPrecondition, match="process group"):
        Trainer(stock.model, stock.args)
    train_and_report(stock, directory, "ddp")
    exit_without_teardown()


def test_two_ranks_under_torchrun_match_ddp(servers: str, tmp_path: Path) -> None:
    """Both ranks log the same metrics as under DDP, and the run writes the two expected checkpoints."""
    launcher = ["torch.distributed.run", "--nnodes", "1", "--nproc-per-node", "2", "--rdzv-backend", "c10d"]
    launcher += ["--rdzv-endpoint", "127.0.0.1:0", "--local-addr", "127.0.0.1"]
    run_job(launcher, "compare_with_ddp", tmp_path, PARAMSERVER_SERVERS=servers, GLOO_SOCKET_IFNAME="lo")
    for rank in (0, 1):
        ours, ddp = (torch.load(tmp_path / f"{run}-{rank}.pt")["history"] for run in ("ours", "ddp"))
        assert_close(ours, ddp)
    assert sorted(path.name for path in (tmp_path / "torchrun").iterdir()) == ["checkpoint-3", "checkpoint-6"]


class Kill(transformers.TrainerCallback):
    """Rank 1 dies before it submits the second step of an epoch. Rank 0 dies after the last step of an epoch was
    applied, so it must repeat the evaluation and the checkpoint."""

    def __init__(self, directory: Path) -> None:
        self._marker = directory / f"killed-{os.environ['RANK']}"

    def _die_once(self) -> None:
        if not self._marker.exists():
            self._marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)

    def on_optimizer_step(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if (args.process_index, state.global_step) == (0, 2):
            self._die_once()

    def on_pre_optimizer_step(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if (args.process_index, state.global_step) == (1, 4):
            self._die_once()


def kill_and_run_the_example(directory: Path) -> None:
    for run, callbacks in (("killed", [Kill(directory)]), ("intact", [])):
        settings = {"data_collator": noisy, "callbacks": [transformers.EarlyStoppingCallback(9), *callbacks]}
        settings["optimizer_options"] = {"local_update": run == "killed"}
        options = {"num_train_epochs": 3, "save_strategy": "epoch", "load_best_model_at_end": True}
        train_and_report(make(directory / run, dropout=0.1, given=settings, **options), directory, run)
    sys.argv[1:] = ["--model", str(directory / "tiny"), "--output", str(directory / "tuned")]
    sys.argv += ["--steps", "3", "--length", "16"]
    runpy.run_path(str(ROOT / "examples/pytorch_training/finetune_gpt2.py"), run_name="__main__")
    sys.argv += ["--lora", "--output", str(directory / "adapters")]
    runpy.run_path(str(ROOT / "examples/pytorch_training/finetune_gpt2.py"), run_name="__main__")


@pytest.mark.rotating(1, among="killed trainers")
def test_killed_workers_change_nothing_and_the_example_runs(tmp_path: Path) -> None:
    """Each rank is killed once, and the weights, logs and checkpoints equal a fault-free run.

    The same job then runs the GPT-2 example, with and without LoRA.
    """
    letters = {letter: index for index, letter in enumerate("?abcdefghijklmnopqrstuvwxyz ")}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE(letters, [], unk_token="?"))
    transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer).save_pretrained(tmp_path / "tiny")
    tiny(0.1).save_pretrained(tmp_path / "tiny")

    launcher = ["paramserver", "launch", "-n", "2", "--local-servers", str(tmp_path / "servers"), "--", sys.executable]
    output = run_job(launcher, "kill_and_run_the_example", tmp_path)

    assert "restart 2 of 3" in output
    assert "restart 3 of 3" not in output
    assert "warning: rank" not in output
    assert not loop_warnings(output)
    expected = torch.load(tmp_path / "intact-0.pt")
    for rank in (0, 1):
        actual = torch.load(tmp_path / f"killed-{rank}.pt")
        torch.testing.assert_close(actual["weights"], expected["weights"], rtol=0, atol=0)
        assert actual["history"][:-1] == expected["history"][:-1]
        assert actual["history"][-1] == pytest.approx(expected["history"][-1])
    for step in (3, 6, 9):
        killed, intact = (tmp_path / run / f"checkpoint-{step}" for run in ("killed", "intact"))
        weights = [load_file(directory / "model.safetensors") for directory in (killed, intact)]
        torch.testing.assert_close(*weights, rtol=0, atol=0)
        assert json.loads((killed / "trainer_state.json").read_text())["global_step"] == step
    tuned = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "tuned")
    assert not torch.equal(tuned.lm_head.weight, tiny(0.1).lm_head.weight)
    adapters = load_file(tmp_path / "adapters/adapter_model.safetensors")
    assert adapters
    assert all("lora_" in name and tensor.any() for name, tensor in adapters.items())


if __name__ == "__main__":
    globals()[sys.argv[1]](Path(sys.argv[2]))


def test_training_args_pickled_by_an_earlier_release_still_load():
    assert pickle.loads(b"cparamserver.worker.transformers\nTrainingArguments\n.") is TrainingArguments
