"""The Trainer for Transformers on the device of its local rank."""

import pytest
import torch
import transformers

import paramserver.transformers
from tests.adapters.devices import DEVICE
from tests.adapters.frameworks.test_transformers import rows, tiny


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


def test_it_matches_the_stock_trainer_and_resumes_exactly(servers, tmp_path, monkeypatch):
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
