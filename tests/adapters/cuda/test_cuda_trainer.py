"""The Trainer for Transformers on the device of its local rank."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import transformers

import paramserver.transformers
from paramserver.torch import DistributedOptimizer
from tests.adapters.devices import COUNT, DEVICE
from tests.adapters.frameworks.transformers_helpers import rows, tiny


class Interrupt(transformers.TrainerCallback):
    def on_optimizer_step(self, args, state, control, **_):
        if state.global_step == 2:
            raise InterruptedError


def train(module, output, **given):
    options = {"max_steps": 5, "per_device_train_batch_size": 2, "gradient_accumulation_steps": 2, "logging_steps": 1}
    args = module.TrainingArguments(str(output), learning_rate=1e-2, save_strategy="no", disable_tqdm=True, **options)
    args._n_gpu = 1  # The stock Trainer would use DataParallel.
    trainer = module.Trainer(tiny(0.1), args, train_dataset=rows(20), **given)
    trainer.train()
    return trainer.model, [entry["loss"] for entry in trainer.state.log_history if "loss" in entry]


def test_trainer_matches_the_stock_trainer_and_resumes_exactly(servers, tmp_path, monkeypatch):
    """On a GPU, the losses match the stock Trainer. An interrupted run resumes with bit-identical weights."""
    _, stock_losses = train(transformers, tmp_path / "stock")
    monkeypatch.setenv("LOCAL_RANK", str(torch.device(DEVICE).index))
    intact, losses = train(paramserver.transformers, tmp_path / "intact", servers=servers)
    assert str(intact.device) == DEVICE
    assert len(losses) == 5
    assert losses == pytest.approx(stock_losses, rel=1e-4)
    with pytest.raises(InterruptedError):
        train(paramserver.transformers, tmp_path / "interrupted", servers=servers, callbacks=[Interrupt()])
    resumed, resumed_losses = train(paramserver.transformers, tmp_path / "interrupted", servers=servers)
    assert resumed_losses == losses
    torch.testing.assert_close(resumed.state_dict(), intact.state_dict(), rtol=0, atol=0)


def test_a_rank_without_local_rank_counts_the_labels_of_all_ranks(servers, tmp_path, monkeypatch):
    """Without LOCAL_RANK, `num_items_in_batch` still includes the other rank's seven labels.

    Such a rank uses DataParallel, which is not simulated, so the test stops before the forward pass.
    """

    class Counting(paramserver.transformers.Trainer):
        def training_step(self, model, inputs, num_items_in_batch=None):
            raise InterruptedError(inputs["labels"].ne(-100).sum().item(), num_items_in_batch.tolist())

    def other_rank():
        with DistributedOptimizer(adamw, net, name="machine", servers=servers, rank=1, ranks=2) as optimizer:
            optimizer.model.gather(torch.tensor(7), step=0, key="accelerator 1")

    def trainer_of(net):
        return Counting(net, args, train_dataset=rows(20), name="machine", servers=servers)

    monkeypatch.setenv("WORLD_SIZE", "2")
    monkeypatch.delenv("LOCAL_RANK", raising=False)
    args = paramserver.transformers.TrainingArguments(str(tmp_path), per_device_train_batch_size=1)
    trainer, net = trainer_of(tiny(0.0)), tiny(0.0)
    adamw = trainer_of(net).create_optimizer()
    with ThreadPoolExecutor(1) as pool, pytest.raises(InterruptedError) as stopped:  # noqa: PT012
        pool.submit(other_rank)
        trainer.train()
    own, counts = stopped.value.args
    assert torch.tensor(counts).flatten().tolist() == [(own + 7) / (2 if COUNT > 1 else 1)] * COUNT


def test_other_accelerators_use_the_device_of_the_local_rank(tmp_path, monkeypatch):
    """With four mock XPUs and LOCAL_RANK=2, the arguments select `xpu:2`."""
    chosen = []
    monkeypatch.setattr(transformers.training_args, "is_torch_xpu_available", lambda: True)
    monkeypatch.setattr(torch.xpu, "device_count", lambda: 4)
    monkeypatch.setattr(torch.xpu, "set_device", chosen.append)
    monkeypatch.setenv("LOCAL_RANK", "2")
    assert paramserver.transformers.TrainingArguments(str(tmp_path)).device == chosen[-1] == torch.device("xpu:2")


def test_a_rank_selects_only_its_own_gpu(tmp_path, monkeypatch):
    selected = []
    monkeypatch.setattr(torch._C, "_cuda_setDevice", selected.append)
    monkeypatch.setenv("LOCAL_RANK", str(COUNT - 1))
    paramserver.transformers.TrainingArguments(str(tmp_path))
    assert set(selected) == {COUNT - 1}
