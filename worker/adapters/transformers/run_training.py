"""Defines `train`, which stores the job of any Hugging Face `Trainer` like `paramserver.torch.Run`.

The Trainer's own resume code restores its counters, from a temporary checkpoint that has no trained weights. A callback
restores everything else once the Trainer has wrapped the model. The boundary between two steps is the call of the
public method `get_batch_samples`, which follows the logging, evaluation and saving of the previous step.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import tempfile
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import torch
import transformers
from transformers.trainer_callback import ExportableState

from paramserver.errors import FailedPrecondition, InvalidArgument, SpecMismatch
from paramserver.worker.adapters.pytorch.resume.loaders import Pass
from paramserver.worker.adapters.pytorch.run.job.job import Job
from paramserver.worker.adapters.pytorch.run.job.milestones import Request, check_storage
from paramserver.worker.adapters.pytorch.run.job.options import TIMEOUT_S, separate
from paramserver.worker.adapters.pytorch.run.loop.wrapping import wrapped_method
from paramserver.worker.adapters.transformers.data_place import DataPlace
from paramserver.worker.api.client.client import Client

_TRAINER = "trainer"


def train(
    trainer: transformers.Trainer,
    name: str,
    *,
    resume_from_checkpoint: str | bool | None = None,
    every: int | None = None,
    servers: str | Sequence[str] | Client | None = None,
    timeout: float = TIMEOUT_S,
    accept_changes: bool = False,
    exact_resume: bool = True,
    storage: Any = None,
    keep: Any = None,
    start_from: Any = None,
    without: Any = None,
    keep_best: Any = False,
    **objects: Any,
) -> Any:
    """Call `trainer.train()`, resuming from the run's newest version and storing its state in the background.

    If the last step cannot be stored, the call still returns, and the process later exits with 1.

    Args:
        trainer: An ordinary `transformers.Trainer`, or an instance of any subclass.
        name: The run's name.
        resume_from_checkpoint: The checkpoint that a new run begins with. A run that has a stored version ignores it.
        every: Store a version every this many steps. None chooses the interval as `paramserver.torch.Run` does.
        servers: Addresses or a client. None reads `PARAMSERVER_SERVERS`.
        timeout: Seconds to wait for the servers.
        accept_changes: Continue a stored run although the script has other settings, data or objects.
        exact_resume: Raise if a restart is known to lack state or to skip samples. False only warns.
        storage: The directory or URL for the versions, as for `Run`.
        keep: How many versions to keep, as for `Run`.
        start_from: The version or saved file with which a new run begins, as for `Run`.
        without: The objects that are not taken from `start_from`.
        keep_best: After each evaluation, keep the best version as the milestone `best`. It is chosen by the Trainer's
            `metric_for_best_model` and `greater_is_better`, or else by the lowest `eval_loss`.
        **objects: State that the Trainer does not know about, as for `Run`.

    Returns:
        The result of `trainer.train()`.

    Raises:
        InvalidArgument: The Trainer has a setting that cannot resume.
        ParameterServerError: Any error of `Run`.
    """
    for setting in ("deepspeed", "auto_find_batch_size", "ignore_data_skip"):
        if getattr(trainer.args, setting, None):
            raise InvalidArgument(f"paramserver.transformers.train does not support {setting}", "remove that setting")
    if trainer.is_fsdp_enabled and hasattr(trainer.model, "peft_config"):
        raise InvalidArgument("paramserver.transformers.train does not support PEFT with FSDP", "use DDP")
    options, objects = separate(objects, storage=storage, keep=keep, start_from=start_from, without=without)
    if not isinstance(keep_best, bool | str):  # A script may have an object of this name.
        objects, keep_best = objects | {"keep_best": keep_best}, False
    if isinstance(keep_best, str) or (keep_best and trainer.args.eval_strategy == "no"):
        hint = "pass keep_best=True, and set eval_strategy and metric_for_best_model in the Trainer's arguments"
        raise InvalidArgument("keep_best uses the Trainer's own evaluations and metric", hint)
    with contextlib.ExitStack() as stack:
        job = Job(name, servers, every, timeout, accept_changes, options, exact_resume)
        stack.callback(job.close)
        if job.group.size > trainer.args.world_size == 1:
            cause = f"the job has {job.group.size} ranks, but the Trainer does not synchronize them"
            raise InvalidArgument(cause, "without GPUs, set use_cpu=True in the Trainer's arguments")
        if keep_best:
            check_storage(job.destination)
        callback = _RunCallback(trainer, job, objects, keeps_best=keep_best)
        stack.callback(callback.loading.close)
        if job.stored is not None:
            resume_from_checkpoint = stack.enter_context(_checkpoint(trainer, job))
            stack.callback(setattr, trainer.args, "eval_on_start", trainer.args.eval_on_start)
            trainer.args.eval_on_start = False  # A second evaluation would count towards early stopping.
            # The temporary checkpoint lacks all weights. Only a PreTrainedModel could even report that.
            callback.loading.enter_context(wrapped_method(trainer, "_issue_warnings_after_load", lambda *_: None))
        trainer.add_callback(callback)
        stack.callback(trainer.remove_callback, callback)
        stack.enter_context(wrapped_method(trainer, "get_batch_samples", callback.batch_samples))
        stack.enter_context(wrapped_method(trainer, "set_initial_training_values", callback.place.totals))
        stack.enter_context(wrapped_method(trainer, "_init_training_state", callback.place.first_batch))
        return trainer.train(resume_from_checkpoint=resume_from_checkpoint)


@contextlib.contextmanager
def _checkpoint(trainer: transformers.Trainer, job: Job) -> Iterator[str]:
    """Yield a directory from which the Trainer restores its counters. The ranks of one machine share it."""
    assert job.stored is not None
    if _TRAINER not in job.stored.objects:
        raise SpecMismatch(f"run {job.name!r} was not stored by a Trainer", "give this run another name")
    args, state = trainer.args, job.stored.objects[_TRAINER]["state"]["state"]
    with tempfile.TemporaryDirectory(prefix="paramserver-") as own:
        Path(own, "trainer_state.json").write_text(
            json.dumps(json.loads(state) | {"train_batch_size": args.train_batch_size})
        )
        directory = job.group.collect(lambda: own)[args.process_index - args.local_process_index]
        if type(trainer)._load_from_checkpoint is not transformers.Trainer._load_from_checkpoint:
            # The subclass loads a format of its own, so let it write its initial weights in that format.
            before, args.save_on_each_node, args.push_to_hub = (args.save_on_each_node, args.push_to_hub), True, False
            trainer.save_model(directory)
            args.save_on_each_node, args.push_to_hub = before
        elif trainer.is_fsdp_enabled:
            Path(own, "model.safetensors.index.json").write_text('{"weight_map": {}}')
        else:
            from safetensors.torch import save_file

            save_file({}, Path(own, "model.safetensors"))
        job.group.collect(lambda: None)
        yield directory


class _RunCallback(transformers.TrainerCallback):
    def __init__(self, trainer: transformers.Trainer, job: Job, objects: dict[str, Any], *, keeps_best: bool) -> None:
        self._trainer, self._job, self._objects, self._keeps_best = trainer, job, objects, keeps_best
        self._metrics: set[str] = set()
        self.loading = contextlib.ExitStack()
        self.place = DataPlace(trainer, job)
        self._step = 0
        self._began = self._ended = self._within_step = False
        self._batches: Any = None
        """The current pass, which must stay open for a job that continues with more steps."""
        self._replaced: tuple[Any, Any] = None, None
        """The Trainer's iterator for the resumed epoch, and the iterator that is used in its place."""

    def state_dict(self) -> dict[str, Any]:
        state = self._trainer.state
        fields = {one.name: getattr(state, one.name) for one in dataclasses.fields(state)}
        callbacks = {name: one.state().get("attributes", {}) for name, one in self._stateful_callbacks().items()}
        return {"state": json.dumps(fields, default=lambda value: value.tolist()), "callbacks": callbacks}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        for name, callback in self._stateful_callbacks().items():
            vars(callback).update(state["callbacks"].get(name, {}))

    def _stateful_callbacks(self) -> dict[str, Any]:
        found = (one for one in self._trainer.callback_handler.callbacks if isinstance(one, ExportableState))
        return {f"{type(one).__name__} {at}": one for at, one in enumerate(found)}

    def on_train_begin(self, args: Any, state: Any, control: Any, train_dataloader: Any = None, **_: Any) -> None:
        trainer, job, self._step = self._trainer, self._job, state.global_step
        self.loading.close()
        if job.stored is not None and state.global_step != job.first_step:
            raise FailedPrecondition(f"{type(trainer).__name__} ignores resume_from_checkpoint", "use Run in its loop")
        objects = {
            "net": trainer.model_wrapped,
            "optimizer": trainer.optimizer,
            "scheduler": trainer.lr_scheduler,
            "scaler": trainer.accelerator.scaler,
            "loader": train_dataloader if isinstance(train_dataloader, torch.utils.data.DataLoader) else None,
            "reference": trainer.ref_model if getattr(args, "sync_ref_model", False) else None,  # TRL updates it.
            _TRAINER: self,
        }
        job.track(objects, self._objects)
        job.state.restore_objects(again=[_TRAINER])
        job.state.hold() if job.position.get("mid_epoch") else job.state.release()
        job.state.restore_loaders()
        self.place.move(job.state.loaders.get("loader"))
        if job.first_step:  # Use the script's intervals for logging, evaluation and saving, and not the stored ones.
            state.compute_steps(args, state.max_steps)
        job.enter_loop(trains=job.first_step < state.max_steps)

    def batch_samples(self, fetch: Callable[..., Any], batches: Any, *args: Any, **kwargs: Any) -> Any:
        trainer, job, loader = self._trainer, self._job, self._job.state.loaders.get("loader")
        self._batches = batches
        stream = loader if loader and loader.length is None and job.first_step and not job.resized else None
        if stream and isinstance(batches, Pass) and batches.origin and hasattr(stream.target, "iteration"):
            # A resumed Trainer counts the epochs of a data set without a length from 0.
            stream.target.iteration = batches.origin["shuffling"]["iteration"] = stream.passes - 1
        if (job.position.get("stopped") and self._stopped_early()) or job.first_step >= trainer.state.max_steps:
            trainer.control.should_training_stop = True  # The Trainer would otherwise take a step too many.
            return [], None
        if not self._began:
            self._began = True
            job.resume()  # This undoes the callbacks that ran again at the start of the epoch.
            if stream and not stream.pending:  # The last step has exhausted the stream.
                self._replaced = batches, iter(())
            elif loader and loader.pending:
                # The Trainer skips batches without restoring the random numbers of samplers, collators and workers.
                if loader.pending["position"] != loader.length:
                    self._replaced = batches, iter(loader.target)
                else:
                    loader.abandon()
        elif trainer.state.global_step > self._step and self._uses_new_batch():
            self._boundary(last=False)
        fetched = fetch(self._replaced[1] if batches is self._replaced[0] else batches, *args, **kwargs)
        self._within_step = bool(fetched[0])
        return fetched

    def _stopped_early(self) -> bool:
        """Only early stopping ends a run. After any other stop, such as a time limit, the next job continues."""
        found = (one for one in self._stateful_callbacks().values() if hasattr(one, "early_stopping_patience"))
        return any(one.early_stopping_patience_counter >= one.early_stopping_patience for one in found)

    def _uses_new_batch(self) -> bool:
        """TRL's online trainers reuse generated samples for several steps, and cannot resume between those."""
        args = self._trainer.args
        reused = (getattr(args, "steps_per_generation", None) or 1) * getattr(args, "num_iterations", 1)
        return bool(self._trainer.state.global_step * args.gradient_accumulation_steps % reused == 0)

    def _boundary(self, *, last: bool, mid_epoch: bool = False) -> None:
        state = self._trainer.state
        self._step, self._ended, stopped = state.global_step, last, last and state.global_step < state.max_steps
        self._job.boundary(self._step, self._position(mid_epoch=mid_epoch or not last, stopped=stopped), last=last)

    def _position(self, *, mid_epoch: bool, stopped: bool = False) -> dict[str, Any]:
        epoch = int(self._trainer.state.epoch or 0)
        return {"epoch": epoch, "mid_epoch": mid_epoch, "stopped": stopped, "data": self.place.stored}

    @property
    def _metric(self) -> str:
        return "eval_" + (self._trainer.args.metric_for_best_model or "loss").removeprefix("eval_")

    def on_evaluate(self, args: Any, state: Any, control: Any, metrics: Any = None, **_: Any) -> None:
        self._metrics.update(metrics or ())
        if self._keeps_best and self._metric in (metrics or ()):  # Other data sets have other names.
            request = Request.best(metrics[self._metric], "max" if args.greater_is_better else "min")
            self._job.keep(request, state.global_step, self._position(mid_epoch=bool(state.global_step)))

    def on_step_end(self, *_: Any, **__: Any) -> None:
        self._within_step = False

    def on_epoch_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """If the Trainer stops within an epoch, store the step before the evaluation that ends this epoch."""
        if control.should_training_stop and self._began and state.global_step < state.max_steps:
            if self._within_step or not (self._uses_new_batch() or self._stopped_early()):
                self._ended = True  # The next job repeats the steps since the last version.
                self._job.wait()
                if self._job.durable_step < state.global_step:
                    remedy = "stop the Trainer in on_step_end, after a step that has used up its generated samples"
                    self._job.fail_at_exit(f"{self._job.unstored(state.global_step)}; to store it, {remedy}")
            elif state.epoch % 1 and not self._stopped_early():
                self._boundary(last=True, mid_epoch=True)

    def on_log(self, args: Any, state: Any, control: Any, logs: Any = None, **_: Any) -> None:
        # This entry is logged after the last step, and before `load_best_model_at_end` replaces the weights.
        if "train_runtime" in (logs or ()):
            self.on_train_end(args, state, control)

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if not self._ended:
            self._boundary(last=True)
        if self._keeps_best and self._metrics and self._metric not in self._metrics:
            cause = f"run {self._job.name!r} kept no best version, because no evaluation reported {self._metric}"
            self._job.fail_at_exit(f"{cause}; set metric_for_best_model", "best version")
