"""With `paramserver.transformers.train`, or `Run` and Accelerate, a job that crashes and resumes gets the same
result as an uninterrupted job without paramserver.
"""

from __future__ import annotations

import contextlib
import os
import runpy
import sys
import uuid
from pathlib import Path
from unittest import mock

import accelerate
import pytest
import tokenizers
import torch
import torch.distributed as dist
import transformers

import paramserver
from paramserver import errors
from paramserver.lab.cluster import Cluster
from paramserver.torch import Run
from paramserver.transformers import train
from tests.adapters.frameworks.grammar.cases import patient
from tests.adapters.torch.processes import Processes
from tests.adapters.torch.runs import Augmented, Crash, Net, digest

EXAMPLE = Path(__file__).parents[3] / "examples/pytorch_training/finetune_ddp.py"

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning", "ignore::FutureWarning")


@pytest.fixture(scope="module")
def servers():
    with Cluster(1) as cluster:
        yield cluster.endpoints


class Steps(transformers.TrainerCallback):
    """Counts the steps taken, and raises Crash at the end of step `crash`."""

    def __init__(self, crash):
        self.crash, self.count = crash, 0

    def on_step_end(self, args, state, control, **_):
        self.count += 1
        if state.global_step == self.crash:
            raise Crash


class Stream(torch.utils.data.IterableDataset):
    def __init__(self, rows):
        self.rows, self.epoch = rows, 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        return iter(self.rows[self.epoch :] + self.rows[: self.epoch])


class OwnLoss(transformers.Trainer):
    def compute_loss(self, model, inputs, **_):
        return model(**inputs).loss * torch.rand(())


def masked_at_random(rows):
    tokens = torch.stack([row["input_ids"] for row in rows])
    return {"input_ids": tokens * (torch.rand(tokens.shape) > 0.2), "labels": tokens}


def grpo_trainer(model, settings):
    import datasets
    import trl

    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({str(token): token for token in range(16)}, "0"))
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="0", pad_token="0")
    args = trl.GRPOConfig(**settings, num_generations=2, max_completion_length=4, bf16=False)
    prompts = datasets.Dataset.from_dict({"prompt": list("123456")})

    def reward(completion_ids, **_):
        return [float(sum(ids)) for ids in completion_ids]

    return trl.GRPOTrainer(model, reward, args, prompts, processing_class=tokenizer)


def new_trainer(directory, kind="plain", **settings):
    transformers.set_seed(0)
    config = transformers.GPT2Config(vocab_size=16, n_embd=16, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0)
    model, ranks = transformers.GPT2LMHeadModel(config), int(os.environ.get("WORLD_SIZE", "1"))
    rows = [{"input_ids": ids} for ids in torch.randint(16, (10 * ranks, 6))]
    batches = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 2, "max_steps": 9}
    output = {"output_dir": directory, "save_strategy": "no", "disable_tqdm": True, "logging_steps": 1}
    settings = batches | output | {"use_cpu": True, "learning_rate": 0.01} | settings
    if kind == "grpo":
        return grpo_trainer(model, settings)
    if kind == "lora":
        import peft

        model = peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM", fan_in_fan_out=True))
    return (OwnLoss if kind == "subclass" else transformers.Trainer)(
        model,
        transformers.TrainingArguments(**settings),
        masked_at_random,
        Stream(rows) if kind == "stream" else rows,
        rows[:2],
        callbacks=[transformers.EarlyStoppingCallback(3, 100.0)] if kind == "early stopping" else [],
    )


def with_trainer(directory, name=None, servers=None, crash=None, **settings):
    """Return the number of steps taken, and the result. Without a name, use only Transformers."""
    trainer = new_trainer(directory, **settings)
    trainer.add_callback(steps := Steps(crash))
    with contextlib.suppress(Crash):
        train(trainer, name, servers=servers, every=1) if name else trainer.train()
    losses = [
        (record["step"], record[key])
        for record in trainer.state.log_history
        for key in ("loss", "eval_loss")
        if key in record
    ]
    return steps.count, (digest(trainer.model.parameters()), trainer.state.global_step, losses)


def with_accelerate(directory, name=None, servers=None, crash=None):
    """Return the number of steps taken, and the digest of the weights. Without a name, use only Accelerate."""
    accelerator, count = accelerate.Accelerator(cpu=True, gradient_accumulation_steps=2), 0
    accelerate.utils.set_seed(0)
    net, loader = Net(), torch.utils.data.DataLoader(Augmented(20 * accelerator.num_processes), 4, shuffle=True)
    optimizer = torch.optim.AdamW(net.parameters())
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    net, optimizer, loader, scheduler = accelerator.prepare(net, optimizer, loader, scheduler)
    run = name and Run(name, servers=servers, every=1, net=net, optimizer=optimizer, scheduler=scheduler, loader=loader)
    with run or contextlib.nullcontext(), contextlib.suppress(Crash):
        for _ in (run.epochs if run else range)(3):
            for rows in loader:
                with accelerator.accumulate(net):
                    accelerator.backward(net(rows))
                    optimizer.step()
                    scheduler.step()
                    optimizer.zero_grad()
                count += accelerator.sync_gradients
                if run and run.step + 1 == crash:
                    raise Crash
    return count, digest(net.parameters())


def compare_with_framework(job, directory, name, servers, **settings):
    """Crash the job four times. Check that it then matches the plain framework, and that a rerun takes no steps."""
    _, expected = job(f"{directory}/expected", **settings)
    counts, results = zip(
        *(job(directory, name, servers, at, **settings) for at in (2, 4, 6, 8, None, None)), strict=True
    )
    assert results[-2] == expected
    assert results[-1] == expected
    assert 0 < counts[-2] <= 5
    assert counts[-1] == 0


BEST = {"eval_strategy": "steps", "save_strategy": "steps", "eval_steps": 2, "save_steps": 2}
JOBS = {
    "epochs": {"max_steps": -1, "num_train_epochs": 3, "eval_strategy": "epoch"},
    "evaluation on start": {"eval_strategy": "steps", "eval_steps": 2, "eval_on_start": True, "max_steps": 8},
    "subclass": {"kind": "subclass", "dataloader_num_workers": 1},
    "lora": {"kind": "lora"},
    "stream": {"kind": "stream"},
    "early stopping": {"kind": "early stopping", "load_best_model_at_end": True, **BEST},
    "grpo": {"kind": "grpo", "num_iterations": 2},
}


@pytest.mark.parametrize("settings", JOBS.values(), ids=JOBS)
@pytest.mark.rotating(2)
def test_a_trainer_that_crashes_repeatedly_matches_plain_transformers(servers, tmp_path, settings):
    compare_with_framework(with_trainer, str(tmp_path), uuid.uuid4().hex, servers, **settings)


def check_unsynchronized_ranks(directory, servers):
    """Without a GPU and `use_cpu`, the Trainer trains a separate model on each rank. An error names that setting."""
    with pytest.raises(errors.InvalidArgument, match="use_cpu=True"):
        train(new_trainer(directory, use_cpu=False, max_steps=1), "unsynchronized", servers=servers)
    accelerate.state.AcceleratorState._reset_state(reset_partial_state=True)


def compare_on_rank(directory, servers):
    rank = str(dist.get_rank())
    os.environ.update(RANK=rank, LOCAL_RANK=rank, WORLD_SIZE="2", LOCAL_WORLD_SIZE="2", MASTER_ADDR="127.0.0.1")
    if not torch.cuda.is_available():
        check_unsynchronized_ranks(directory, servers)
    compare_with_framework(with_accelerate, directory, "accelerate", servers)
    compare_with_framework(with_trainer, directory, "trainer", servers)
    os.environ["PARAMSERVER_SERVERS"] = servers
    os.chdir(directory)
    sys.argv[1:] = ["--model", "tiny", "--sequences", "8", "--length", "8"]
    runpy.run_path(str(EXAMPLE), run_name="__main__")
    return accelerate.PartialState().num_processes


def test_two_ranks_resume_exactly_and_the_example_runs(servers, tmp_path):
    """Accelerate and the Trainer survive repeated crashes on two ranks. After the example runs, the weights on the
    servers equal the weights that it saved to disk.
    """
    letters = tokenizers.models.BPE({letter: at for at, letter in enumerate("?etaoins")}, [], unk_token="?")
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizers.Tokenizer(letters))
    for part in (tokenizer, initial := new_trainer(str(tmp_path)).model):
        part.save_pretrained(tmp_path / "tiny")
    with contextlib.closing(Processes(2, tmp_path)) as ranks:
        assert ranks.run(compare_on_rank, directory=str(tmp_path), servers=servers) == [2, 2]
    with paramserver.connect(servers) as client:
        stored = paramserver.Subscriber(client, "gpt2-ddp").pull().torch()
    tuned = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "gpt2-ddp")
    torch.testing.assert_close(stored, tuned.state_dict(), rtol=0, atol=0)
    assert digest(tuned.parameters()) != digest(initial.parameters())


def test_ignore_data_skip_is_rejected(servers, tmp_path):
    with pytest.raises(errors.InvalidArgument, match="ignore_data_skip"):
        train(new_trainer(str(tmp_path), ignore_data_skip=True), "unused", servers=servers)


def test_a_lora_classifier_without_a_seed_resumes(servers, tmp_path):
    """The frozen original of the new head differs at each start. The second job trains the remaining steps."""
    import peft

    config = transformers.BertConfig(vocab_size=16, hidden_size=16, num_hidden_layers=1, num_attention_heads=2)
    transformers.BertModel(config).save_pretrained(tmp_path / "base")
    rows = [{"input_ids": torch.arange(6) + at % 2, "labels": at % 2} for at in range(32)]
    for steps in (2, 5):
        torch.seed()
        model = transformers.AutoModelForSequenceClassification.from_pretrained(tmp_path / "base")
        model = peft.get_peft_model(model, peft.LoraConfig(task_type="SEQ_CLS"))
        args = transformers.TrainingArguments(tmp_path, max_steps=steps, use_cpu=True, save_strategy="no")
        trainer = transformers.Trainer(model, args, train_dataset=rows, callbacks=[counted := Steps(None)])
        train(trainer, "unseeded", servers=servers)
    assert counted.count == 3


def test_a_trainer_with_a_larger_batch_trains_on_the_rest_of_its_epoch(servers, tmp_path):
    """The first job fails after 26 of 40 samples. The change is rejected, and then accepted without skipping any."""
    seen = []

    class Numbers(torch.nn.Linear):
        def forward(self, number):
            seen.extend(number.tolist())
            return {"loss": super().forward(number[:, None] / 40).square().mean()}

    def job(batch, crash=None, **options):
        settings = {"per_device_train_batch_size": batch, "num_train_epochs": 1, "save_strategy": "no"}
        args, rows = (
            transformers.TrainingArguments(tmp_path, use_cpu=True, **settings),
            [{"number": 1.0 * at} for at in range(40)],
        )
        trainer = transformers.Trainer(Numbers(1, 1), args, train_dataset=rows, callbacks=[Steps(crash)])
        train(trainer, "larger", servers=servers, every=1, **options)

    with patient(), pytest.raises(Crash):
        job(2, crash=14)
    del seen[26:]
    with pytest.raises(errors.SpecMismatch, match=r"2 samples per step, but now has 4.*accept_changes=True"):
        job(4)
    job(4, accept_changes=True)
    assert (len(seen), set(seen)) == (42, set(range(40)))


def test_a_trainer_starts_from_an_older_version_in_files(servers, tmp_path):
    name, trainer, fork = uuid.uuid4().hex, new_trainer(tmp_path), new_trainer(tmp_path)
    train(trainer, name, servers=servers, every=4, storage=tmp_path / "runs", keep=3)
    fork.add_callback(steps := Steps(None))
    train(fork, f"{name}-fork", servers=servers, start_from=f"{name}@4")
    assert (steps.count, digest(fork.model.parameters())) == (5, digest(trainer.model.parameters()))
    assert len(list(tmp_path.glob("runs/*/*/manifest"))) == 3


class Evaluations(transformers.TrainerCallback):
    """Records the loss and the weights of each evaluation."""

    def __init__(self):
        self.seen = {}

    def on_evaluate(self, args, state, control, metrics, model, **_):
        self.seen[state.global_step] = metrics["eval_loss"], digest(model.state_dict().values())


@pytest.mark.parametrize("higher", [False, True])
@pytest.mark.rotating(1)
def test_the_best_evaluation_is_kept_across_a_crash_and_can_be_forked(tmp_path, higher):
    settings = {"eval_strategy": "steps", "eval_steps": 2, "metric_for_best_model": "loss", "greater_is_better": higher}
    evaluations, storage = Evaluations(), tmp_path / "runs"
    for crash in (5, None):
        trainer = new_trainer(tmp_path, **settings)
        for callback in (evaluations, Steps(crash)):
            trainer.add_callback(callback)
        with contextlib.suppress(Crash):
            train(trainer, "job", storage=storage, every=100, keep_best=True)
    step, (loss, weights) = (max if higher else min)(evaluations.seen.items(), key=lambda item: item[1][0])
    with paramserver.torch.Versions("job", storage=storage) as versions:
        assert [(one.step, one.metric) for one in versions.list() if one.names] == [(step, loss)]
        assert digest(versions.read("best")["net"].values()) == weights
    train(fork := new_trainer(tmp_path, **settings), "fork", storage=storage, start_from="job@best")
    assert (
        digest(fork.model.parameters())
        == digest(trainer.model.parameters())
        == with_trainer(tmp_path, **settings)[1][0]
    )


def test_keep_best_needs_evaluations_and_a_storage(tmp_path, servers):
    with pytest.raises(errors.InvalidArgument, match="own evaluations"):
        train(new_trainer(tmp_path), "job", storage=tmp_path, keep_best=True)
    with pytest.raises(errors.FailedPrecondition, match="keep no milestones"):
        train(new_trainer(tmp_path, eval_strategy="epoch"), uuid.uuid4().hex, servers=servers, keep_best=True)


@pytest.mark.parametrize(
    ("fault", "message"),
    [("storage", "final step, 2;"), ("stop within a step", "on_step_end"), ("metric", "kept no best version")],
)
def test_a_trainer_without_its_result_returns_and_makes_the_process_fail(
    tmp_path, monkeypatch, exit_failures, fault, message
):
    class Stop(transformers.TrainerCallback):
        def on_substep_end(self, args, state, control, **_):
            control.should_training_stop = state.global_step == 1

    trainer = new_trainer(tmp_path, max_steps=2, eval_strategy="steps", eval_steps=2)
    if fault == "storage":
        commit = mock.Mock(side_effect=errors.CheckpointError("the storage is gone"))
        monkeypatch.setattr("paramserver.worker.publish.runs.file_store.FileStore.commit", commit)
        monkeypatch.setattr("paramserver.worker.adapters.pytorch.run.job.uploads.Uploads.finish", finish_once)
    elif fault == "metric":
        trainer.eval_dataset = {"held_out": trainer.eval_dataset}
    else:
        trainer.add_callback(Stop())
    train(trainer, "job", storage=tmp_path / "runs", every=100, keep_best=fault == "metric")
    assert [message in one for one in exit_failures()] == [True]


def finish_once(uploads, *_):
    uploads.collect()
