"""Defines `RunCallback`, which stores a Lightning job like `paramserver.torch.Run`, under the job's own strategy.

Lightning's own resume code neither restores the random state nor returns to a batch within an epoch, so `progress`
does that. No callback runs just before a batch is fetched, so the epoch loop's `advance` is wrapped during `fit`.
"""

from __future__ import annotations

import contextlib
import copy
import logging
import signal
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import lightning.pytorch as pl
from lightning.pytorch.callbacks import EarlyStopping
from lightning.pytorch.utilities.exceptions import SIGTERMException
from lightning.pytorch.utilities.signature_utils import is_param_in_hook_signature

from paramserver.errors import InvalidArgument, SpecMismatch
from paramserver.worker.adapters.lightning.progress import FitProgress
from paramserver.worker.adapters.pytorch.resume import resizing
from paramserver.worker.adapters.pytorch.resume.loaders import LoaderState
from paramserver.worker.adapters.pytorch.resume.random_state import random_state, set_random_state
from paramserver.worker.adapters.pytorch.run.job.job import Job
from paramserver.worker.adapters.pytorch.run.job.milestones import Request, check_storage
from paramserver.worker.adapters.pytorch.run.job.options import TIMEOUT_S, separate
from paramserver.worker.adapters.pytorch.run.loop.wrapping import wrapped_method
from paramserver.worker.adapters.pytorch.run.state import changes
from paramserver.worker.adapters.pytorch.run.state.capture import blob_keys
from paramserver.worker.adapters.pytorch.run.state.state import ACCEPT, check_resized
from paramserver.worker.api.client.client import Client
from paramserver.worker.tracking import State, tensors_in

log = logging.getLogger("paramserver")

_UNSUPPORTED = {
    "StochasticWeightAveraging": "use WeightAveraging, which does not replace the scheduler during fit()",
    "ModelPruning": "prune the module before or after fit()",
}


class RunCallback(pl.Callback):
    """Makes `Trainer.fit` resume from the run's newest version, and store its state in the background.

    Example:
        ```python
        trainer = lightning.Trainer(strategy="ddp", callbacks=[paramserver.lightning.RunCallback("resnet")])
        ```
    """

    def __init__(
        self,
        name: str,
        *,
        every: int | None = None,
        servers: str | Sequence[str] | Client | None = None,
        timeout: float = TIMEOUT_S,
        accept_changes: bool = False,
        exact_resume: bool = True,
        storage: Any = None,
        keep: Any = None,
        start_from: Any = None,
        without: Any = None,
        keep_best: Any = None,
        keep_best_mode: str = "min",
        **objects: Any,
    ) -> None:
        """Create the callback. `fit` connects, and raises the errors of `paramserver.torch.Run`.

        Args:
            name: The run's name.
            every: Store a version every this many steps. None chooses the interval as `Run` does.
            servers: Addresses or a client. None reads `PARAMSERVER_SERVERS`.
            timeout: Seconds to wait for the servers.
            accept_changes: Continue a stored run although the script has other settings, data or objects.
            exact_resume: Raise if a restart is known to lack state or to skip samples. False only warns.
            storage: The directory or URL for the versions, as for `Run`.
            keep: How many versions to keep, as for `Run`.
            start_from: The version or saved file with which a new run begins, as for `Run`.
            without: The objects that are not taken from `start_from`.
            keep_best: The name of a logged metric. After each validation, the version with its best value becomes the
                milestone `best`. Rank 0's value counts.
            keep_best_mode: "min" if lower values are better, or "max".
            **objects: State that Lightning does not know about, as for `Run`.
        """
        options, objects = separate(objects, storage=storage, keep=keep, start_from=start_from, without=without)
        if not isinstance(keep_best, str | bool | None):  # A script may have an object of this name.
            objects, keep_best = objects | {"keep_best": keep_best}, None
        if keep_best is True:
            raise InvalidArgument("keep_best needs the name of a logged metric", 'pass one, such as "val_loss"')
        self._monitor, self._request = keep_best, Request.best(0, keep_best_mode)
        self._arguments = name, servers, every, timeout, accept_changes, options, exact_resume
        self._objects = objects
        self._tuned = False
        self._fit: _Fit | None = None

    def setup(self, trainer: pl.Trainer, pl_module: pl.LightningModule, stage: str) -> None:
        """Open the run at the start of `fit`. With `fast_dev_run` and within the Tuner, do nothing.

        Raises:
            InvalidArgument: The Trainer has a callback or a kind of training step that cannot resume.
            ParameterServerError: Any error of `Run`.
        """
        if stage != "fit" or trainer.fast_dev_run:
            return
        if any(getattr(one, "_early_exit", False) for one in trainer.callbacks):
            self._tuned = True
            return
        for name in _UNSUPPORTED.keys() & {kind.__name__ for one in trainer.callbacks for kind in type(one).__mro__}:
            raise InvalidArgument(f"RunCallback does not support {name}", _UNSUPPORTED[name])
        if is_param_in_hook_signature(pl_module.training_step, "dataloader_iter", explicit=True):
            raise InvalidArgument("RunCallback does not support training_step(dataloader_iter)", "take a batch instead")
        self._fit = _Fit(trainer, Job(*self._arguments))
        if self._monitor:
            check_storage(self._fit.job.destination)

    def on_fit_start(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        """Restore the run's state."""
        if self._fit is not None:
            if self._tuned:  # The Tuner may suggest another rate at each start. The stored one counts.
                changes.trained.update(trainer.optimizers)
            self._fit.restore(self._objects)
            if self._monitor:
                self._fit.closing.enter_context(
                    wrapped_method(trainer.fit_loop.epoch_loop.val_loop, "run", self._fit.validate)
                )

    def on_train_start(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        """Delay Lightning's signal handlers until the current step is stored."""
        if self._fit is not None:
            self._fit.start()

    def on_validation_end(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        """Keep the best version.

        Raises:
            InvalidArgument: The metric has not been logged.
        """
        if self._fit is None or not self._monitor or trainer.sanity_checking:
            return
        if self._monitor not in (metrics := trainer.callback_metrics) and trainer.is_global_zero:
            raise InvalidArgument(
                f"keep_best={self._monitor!r} is not logged", f"the metrics are: {', '.join(metrics)}"
            )
        request, swapped = replace(self._request, metric=float(metrics.get(self._monitor, 0))), self._fit.swapped
        with wrapped_method(self._fit.job.state.modules["net"], "state_dict", lambda get: get() | swapped):
            self._fit.job.keep(request, trainer.global_step, self._fit.position(last=False))

    def on_train_end(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        """Store the last step. If that fails, the script continues, and the process then exits with 1."""
        if self._fit is not None:
            self._fit.boundary(last=True)
            if self._monitor and trainer.is_global_zero:
                if not any(self._request.name in one.names for one in self._fit.job.destination.store.versions):
                    log.warning("keep_best=%r kept nothing, because no validation gave a finite value", self._monitor)
        self._close()

    def on_fit_end(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        """Release a run that had nothing left to train."""
        if self._fit is not None:
            self._fit.progress.enter_epoch()  # Restore the metrics, which the sanity check has cleared.
            self._fit.report_ignored_changes()
        self._close()

    def on_exception(self, trainer: pl.Trainer, pl_module: pl.LightningModule, exception: BaseException) -> None:
        """Release the run without storing anything."""
        self._close()

    def _close(self) -> None:
        fit, self._fit = self._fit, None
        if fit is not None:
            fit.closing.close()


class _Fit:
    """One call of `Trainer.fit`."""

    def __init__(self, trainer: pl.Trainer, job: Job) -> None:
        self._trainer, self.job, self.progress = trainer, job, _RunProgress(trainer)
        self._mid_epoch = job.position.get("mid_epoch", False)
        self._ranks = len(job.stored.manifest.objects) if job.stored else job.group.size
        self._step, self.swapped = 0, dict[str, Any]()
        self._random: dict[str, Any] | None = None
        """The random state before the validation that Lightning adds when it stops early."""
        self.progress.position.adapt = self._adapt
        self.closing = contextlib.ExitStack()
        self.closing.callback(job.close)
        self.closing.callback(self.progress.position.close)
        # A restarted logger chooses a new directory, in which ModelCheckpoint would forget its best checkpoint.
        self._checkpoints = [one for one in trainer.checkpoint_callbacks if getattr(one, "dirpath", "") is None]
        for one in self._checkpoints:
            one.dirpath = job.position.get("directories", {}).get(one.state_key)
        # `configure_optimizers` may already create the loaders, through `estimated_stepping_batches`.
        self.closing.enter_context(wrapped_method(trainer.strategy, "process_dataloader", self._process_loader))

    def restore(self, extra: dict[str, Any]) -> None:
        trainer, job, loop = self._trainer, self.job, self._trainer.fit_loop.epoch_loop
        if job.stored is not None:  # The run is newer than the checkpoint that it began with.
            trainer._checkpoint_connector.resume_end()
        objects = {"net": trainer.model, "precision": trainer.precision_plugin, "hooks": _CheckpointHooks(trainer)}
        objects |= {f"optimizer{at or ''}": one for at, one in enumerate(trainer.optimizers)}
        objects |= {f"scheduler{at or ''}": one.scheduler for at, one in enumerate(trainer.lr_scheduler_configs)}
        objects |= {".trainer": self.progress, ".manual steps": loop.manual_optimization.optim_step_progress}
        job.track(objects, extra)
        job.state.restore_objects(again=["hooks"])
        self._mid_epoch |= self.progress.continues_last_epoch(job.first_step)
        job.state.hold(without=".trainer") if self._mid_epoch else job.state.release()
        self.progress.enter_epoch()
        if not self._mid_epoch:
            self.progress.between_epochs()
        self.closing.enter_context(wrapped_method(trainer.fit_loop, "on_advance_start", self._begin_epoch))
        self.closing.enter_context(wrapped_method(loop, "on_run_start", self.progress.position.start_epoch))
        self.closing.enter_context(wrapped_method(loop, "advance", self._advance))
        self.closing.enter_context(wrapped_method(loop, "run", self._run_epoch))

    def start(self) -> None:
        self._step = self._trainer.global_step
        self.job.state.restore_loaders()
        self.job.enter_loop()
        if not self._mid_epoch:
            self.job.resume()

    def validate(self, run: Callable[[], Any]) -> Any:
        """Copy the weights that a hook swaps in, such as an average. They are gone before the metric is known."""
        net = self.job.state.modules["net"]
        before = blob_keys(tensors_in(net.state_dict()))

        def step(original: Callable[..., Any], *args: Any) -> Any:
            state = net.state_dict() if before else {}
            now = blob_keys({name: state[name] for name in before if name in state})
            self.swapped |= {name: state[name].clone() for name in now if now[name] != before[name]}
            before.clear()
            return original(*args)

        with wrapped_method(self._trainer.strategy, "validation_step", step):
            results, self.swapped = run(), {}
        return results

    def _process_loader(self, process: Callable[[Any], Any], loader: Any) -> Any:
        return self.progress.position.track(process(loader)) if self._trainer.training else process(loader)

    def _adapt(self, loader: LoaderState, state: State) -> State:
        job, cause = self.job, resizing.change(loader, state.facts)
        if cause and state.facts["pass"] and not (job.resized or job.accepts_changes):
            raise SpecMismatch(f"run {job.name!r} cannot resume: {cause}", ACCEPT)
        if job.resized and job.exact and not job.accepts_changes:
            check_resized(job.name, loader, state.facts, self._ranks)
        loader.keeps_buffer = job.exact
        if cause and not job.resized and job.group.leads:
            log.warning("run %r continues with changes: %s", job.name, cause)
        job.state.other_data |= bool(cause)
        return resizing.resized(loader, state, self._ranks, job.group.index) if cause or job.resized else state

    def report_ignored_changes(self) -> None:
        job, position = self.job, self.progress.position
        for loader, facts in zip(position.loaders, (position.ended or {}).get("loaders", ()), strict=False):
            if (cause := resizing.change(loader, facts)) and not job.resized and job.group.leads:
                log.warning("run %r has already ended, so it ignores this change: %s", job.name, cause)

    def _begin_epoch(self, begin: Callable[[], None]) -> None:
        self.job.state.hold_rates()  # A hook may have set another rate in `on_train_start`.
        begin()

    def _advance(self, advance: Callable[[Any], None], fetcher: Any) -> None:
        trainer = self._trainer
        if self._mid_epoch:
            self._mid_epoch = False
            with contextlib.ExitStack() as reports:
                for module in self.job.state.modules.values():
                    reports.enter_context(module.attributes.reporting_undone_hooks())
                self.job.state.undo()  # This undoes the hooks that ran again at the start of the epoch.
            self.progress.enter_step(fetcher)
            self.job.resume()
            set_random_state(self.progress.random)
        elif trainer.global_step > self._step:
            self.boundary(last=False)
        advance(fetcher)
        if trainer.should_stop:
            trainer.should_stop = False
            self._random = None if trainer.fit_loop.epoch_loop._should_check_val_fx(fetcher) else random_state()
            trainer.should_stop = True

    def _run_epoch(self, run: Callable[[Any], None], fetcher: Any) -> None:
        run(fetcher)
        if self._trainer.fit_loop.done and not self._trainer.fit_loop.epoch_loop._num_ready_batches_reached():
            self.progress.interrupt(self._random or random_state())

    def position(self, *, last: bool) -> dict[str, Any]:
        directories = {one.state_key: one.dirpath for one in self._checkpoints}
        return {"epoch": self._trainer.current_epoch, "mid_epoch": not last, "directories": directories}

    def boundary(self, *, last: bool) -> None:
        self._step, self.progress.is_last = self._trainer.global_step, last
        self.job.boundary(self._step, self.position(last=last), last=last)
        if self._trainer.received_sigterm:  # Lightning would exit with 0, which a launcher takes for success.
            raise SIGTERMException(128 + signal.SIGTERM)


class _RunProgress(FitProgress):
    """Also lets a job that has stopped, or has reached `max_steps`, continue within its last epoch."""

    def __init__(self, trainer: pl.Trainer) -> None:
        super().__init__(trainer, brief=False)
        self.is_last = False
        self.random: dict[str, Any] = {}
        self._interrupted: dict[str, Any] | None = None

    def interrupt(self, random: dict[str, Any]) -> None:
        """Remember the state before Lightning ends the unfinished epoch."""
        self._interrupted = copy.deepcopy(super().state_dict()) | {"random": random}

    def state_dict(self) -> dict[str, Any]:
        state = super().state_dict() | {"interrupted": self._interrupted}
        return state | {"position": self.position.state(between_epochs=True)} if self.is_last else state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Only early stopping ends a run. After any other stop, such as a time limit, the next job continues."""
        super().load_state_dict(state)
        if state["fields"]["should_stop"] and not any(map(self._stopped_early, self._trainer.callbacks)):
            for own in filter(None, (state, state.get("interrupted"))):
                own["fields"]["should_stop"] = False
                own["objects"].pop("Timer", None)
        for own in filter(None, (state, state.get("interrupted"))):
            for one in self._trainer.early_stopping_callbacks:
                own["objects"].get(one.state_key, {})["patience"] = one.patience

    def _stopped_early(self, callback: Any) -> bool:
        assert self._stored is not None
        state = self._stored["objects"].get(callback.state_key, {}) if isinstance(callback, EarlyStopping) else {}
        if state.get("wait_count", 0) >= state.get("patience", 1):
            return bool(state["wait_count"] >= callback.patience)
        return bool(state.get("stopped_epoch") or state.get("stopping_reason"))

    def continues_last_epoch(self, step: int) -> bool:
        state = (self._stored or {}).get("interrupted")
        if state is None or state["fields"]["should_stop"] or 0 <= self._trainer.max_steps <= step:
            return False
        self._stored, self.random = state, state["random"]
        return True

    def between_epochs(self) -> None:
        self.position.ended = self._stored and self._stored["position"]


class _CheckpointHooks:
    """The entries that the module and the callbacks add to a checkpoint in `on_save_checkpoint`."""

    def __init__(self, trainer: pl.Trainer) -> None:
        self._trainer = trainer

    def _checkpoint(self) -> dict[str, Any]:
        trainer, settings = self._trainer, dict[str, Any]()
        for owner in (one for one in (trainer.lightning_module, trainer.datamodule) if one and one.hparams):
            settings[owner.CHECKPOINT_HYPER_PARAMS_KEY] = dict(owner.hparams)
            settings[owner.CHECKPOINT_HYPER_PARAMS_NAME] = getattr(owner, "_hparams_name", None)
        loops = {f"{name}_loop": getattr(trainer, f"{name}_loop") for name in ("fit", "validate", "test", "predict")}
        return settings | {
            "pytorch-lightning_version": pl.__version__,
            "loops": {name: _counters(one) for name, one in loops.items()},
            "callbacks": {one.state_key: state for one in trainer.callbacks if (state := one.state_dict())},
            "epoch": trainer.current_epoch,
            "global_step": trainer.global_step,
            "state_dict": trainer.lightning_module.state_dict(),
            "optimizer_states": [one.state_dict() for one in trainer.optimizers],
            "lr_schedulers": [one.scheduler.state_dict() for one in trainer.lr_scheduler_configs],
        }

    def state_dict(self) -> dict[str, Any]:
        module, before = self._trainer.lightning_module, self._checkpoint()
        checkpoint = dict(before)
        for callback in self._trainer.callbacks:
            callback.on_save_checkpoint(self._trainer, module, checkpoint)
        module.on_save_checkpoint(checkpoint)
        changed = {key: value for key, value in checkpoint.items() if key not in before or value is not before[key]}
        return {key: before[key] for key in ("epoch", "global_step", "loops", "callbacks")} | changed

    def load_state_dict(self, state: dict[str, Any]) -> None:
        module, checkpoint = self._trainer.lightning_module, self._checkpoint() | state
        module.on_load_checkpoint(checkpoint)
        for callback in self._trainer.callbacks:
            callback.on_load_checkpoint(self._trainer, module, checkpoint)


def _counters(loop: Any) -> dict[str, Any]:
    """Return a loop's state without that of its loaders, which would start a pass if they have none."""
    with wrapped_method(loop, "on_save_checkpoint", lambda _: {}):
        return dict(loop.state_dict())
