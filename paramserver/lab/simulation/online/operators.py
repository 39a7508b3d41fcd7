"""Carries out the operators' commands. Each runs in its own process, alongside the later events.

A command may fail, because servers may be down or another command may be running. A restore runs on a healthy cluster,
so it must succeed.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

import paramserver
from paramserver.admin import backup, backup_checks, backup_folder
from paramserver.admin.backup_folder import BackupError
from paramserver.admin.requests import AdminError
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.schedule import stream
from paramserver.errors import ParameterServerError, ProtocolError
from paramserver.lab.simulation import replica_counts
from paramserver.lab.simulation.online import counter
from paramserver.lab.simulation.online.counter import NAME, ROWS_TO_DELETE, ROWS_TO_WRITE, SUMS
from paramserver.lab.simulation.online.job import MUTED_S, Job
from paramserver.lab.simulation.online.ledger import Ledger, Moment
from paramserver.lab.simulation.online.rollouts import Rollout
from paramserver.lab.simulation.online.servers import Servers
from paramserver.lab.simulation.online.stage import Stage
from paramserver.lab.simulation.unattended.clients import SimulatedAdmin, SimulatedClient, TracedProgress
from paramserver.lab.simulation.unattended.programs import Program, sleep
from paramserver.v1 import paramserver_pb2 as pb

COMMAND_TIMEOUT_S = 10.0
"""A save needs 6 s to notice that a step has stalled halfway, and then still has to read the model."""
FAILURES = (ParameterServerError, AdminError, BackupError)
FACTORS = (0.0625, 0.25, 4.0)
RANKS_MAX = 4
KILL_SHARE = 0.4
"""How often a command that needs an idle model kills the workers, one of them in the middle of a push."""
CORRUPT_SHARE = 0.3
"""How often the first restore of a backup meets a corrupt file."""
DIVERGED, HUGE_RATE = "diverged", 3e38
"""The name and the learning rate of a second model, whose weights are infinite after two steps."""


@dataclass(frozen=True, slots=True, eq=False)
class Copy:
    """A checkpoint that was saved, or a backup that was created and verified. `salt` decides where it is restored."""

    path: Path
    ledger: Ledger
    moment: Moment
    salt: int


class Operators:
    def __init__(self, stage: Stage, job: Job, servers: Servers) -> None:
        self._stage, self._job, self._servers, self._ledger = stage, job, servers, stage.ledger
        self._commands: list[Program] = []
        self.copies: list[Copy] = []

    def are_idle(self) -> bool:
        return all(command.finished for command in self._commands)

    def _start(self, what: str, state: str, work: Callable[[SimulatedClient], object]) -> None:
        """Start a command. If it succeeds, the story has reached `state`."""
        stage = self._stage

        def run() -> None:
            try:
                with stage.client("operator") as client:
                    work(client)
            except ProtocolError:
                raise
            except FAILURES as error:
                stage.tell(f"(the command that {what} fails: {str(error)[:160]})")
            else:
                stage.tell(f"(the command that {what} succeeds)")
                stage.reach(state)
            stage.stirred_s = stage.now_s

        stage.tell(f"an operator {what}")
        self._commands.append(stage.begin(f"the command that {what}", run))

    def _start_without_job(
        self, what: str, state: str, work: Callable[[SimulatedClient], object], source: random.Random
    ) -> None:
        kill = source.random() < KILL_SHARE
        if kill:
            self._job.interrupt_push(source)

        def while_stopped(client: SimulatedClient) -> None:
            if kill:
                sleep(MUTED_S)
            with self._job.stopped(kill=kill):
                self._stage.replacements += 1
                try:
                    work(client)
                finally:
                    self._stage.replacements -= 1
                    self._stage.replaced_s = self._stage.now_s

        self._start(f"{'kills' if kill else 'stops'} the job and {what}", state, while_stopped)

    def _admin(self, client: SimulatedClient) -> SimulatedAdmin:
        admin = SimulatedAdmin(client, list(client.nodes.values()))
        admin.timeout_s = COMMAND_TIMEOUT_S
        return admin

    # --- the beginning of a cluster

    def create(self) -> None:
        with self._stage.client("operator") as client:
            model = client.model(NAME, **counter.declaration(self._stage.story))
            model.tables[SUMS].write(list(ROWS_TO_DELETE), _ones(len(ROWS_TO_DELETE)))
            if len(model.groups) > 1:
                self._stage.reach("models in several groups")

    def restore(self, copy: Copy) -> None:
        try:
            with self._stage.client("operator") as client:
                if copy.path.is_dir():
                    self._restore_backup(client, copy)
                else:
                    client.load(copy.path, timeout=COMMAND_TIMEOUT_S)
        except FAILURES as error:
            raise Violated(f"a copy cannot be restored: {error}") from None
        self._stage.reach("copies restored")

    def _restore_backup(self, client: SimulatedClient, copy: Copy) -> None:
        source = stream(copy.salt, "corruption")
        if source.random() < CORRUPT_SHARE:
            self._restore_around_corrupt_file(client, copy.path, source)
        if failed := self._run_restore(client, copy.path).failed:
            raise next(iter(failed.values()))

    def _restore_around_corrupt_file(self, client: SimulatedClient, folder: Path, source: random.Random) -> None:
        """Restore while one model's file is cut short, and then repair the file. Only that model may be missing."""
        models = backup_folder.read(folder).models
        corrupt = source.choice(models)
        path = folder / corrupt.stored.file
        intact = path.read_bytes()
        self._stage.tell(f"the file of the model {corrupt.name} is cut short during the first restore")
        path.write_bytes(intact[: int(source.random() * len(intact))])
        reported = set(self._run_restore(client, folder).failed)
        path.write_bytes(intact)
        missing = {one.name for one in models} - {one.name for one in client.models()}
        if not missing == reported == {corrupt.name}:
            raise Violated(
                f"a corrupt file: that of {corrupt.name} leaves {sorted(missing)} missing, "
                f"and the restore reports {sorted(reported)}"
            )
        self._stage.reach("restores with a corrupt file")

    def _run_restore(self, client: SimulatedClient, folder: Path) -> backup.Restored:
        manifest, report = backup_folder.read(folder), TracedProgress(self._stage.world)
        return backup.restore(client, self._admin(client), folder, manifest, timeout_s=COMMAND_TIMEOUT_S, report=report)

    # --- copies

    def save(self, source: random.Random) -> None:
        copy = self._new_copy("checkpoint-{}.npz", source)

        def work(client: SimulatedClient) -> None:
            client.save(NAME, copy.path, timeout=COMMAND_TIMEOUT_S)
            self.copies.append(copy)

        self._start(f"saves {copy.path.name}", "checkpoints saved", work)

    def back_up(self, source: random.Random) -> None:
        copy = self._new_copy("backup-{}", source)

        def work(client: SimulatedClient) -> None:
            report = TracedProgress(self._stage.world)
            with backup_folder.open_new(copy.path) as to:
                backup.create(client, self._admin(client), to, timeout_s=COMMAND_TIMEOUT_S, report=report)
            if to.failed:  # `backup create` then fails too.
                raise BackupError(f"the backup lacks {', '.join(to.failed)}")
            try:
                backup_checks.check(copy.path, backup_folder.read(copy.path), lambda _done, _total: None)
            except BackupError as error:
                raise Violated(f"a new backup cannot be verified: {error}") from None
            self.copies.append(copy)

        self._start(f"creates and verifies {copy.path.name}", "backups verified", work)

    def _new_copy(self, pattern: str, source: random.Random) -> Copy:
        salt = source.randrange(1 << 30)
        return Copy(self._stage.root / pattern.format(salt % 10_000), self._ledger, self._ledger.moment(), salt)

    # --- the model

    def grow(self, source: random.Random) -> None:
        table = source.choice((SUMS, counter.SCORES))

        def work(client: SimulatedClient) -> None:
            rows = counter.tables_of(client.describe(NAME).spec)[table].max_rows
            client.grow(NAME, {table: 2 * rows})

        self._start(f"grows {table}", "tables grown", work)

    def divide(self, source: random.Random) -> None:
        def work(client: SimulatedClient) -> None:
            client.divide(NAME, timeout=COMMAND_TIMEOUT_S)

        self._start_without_job("divides the model", "models divided", work, source)

    def resize(self, source: random.Random) -> None:
        """Only `Model.stream` can continue with another number of workers, so the job switches to it."""
        ranks = source.randint(1, RANKS_MAX)
        self._job.switch_to_stream(source)

        def work(client: SimulatedClient) -> None:
            arguments = counter.redeclaration(self._stage.story, client.describe(NAME).spec)
            arguments["ranks"] = ranks
            client.model(NAME, **arguments, change=paramserver.Change(ranks=ranks), timeout=COMMAND_TIMEOUT_S)

        self._start_without_job(f"sets ranks={ranks}", "jobs resized", work, source)

    def change_l1(self, source: random.Random) -> None:
        self._change(counter.SCORES, source, l1=float(source.randint(1, 100)))

    def change_table_rate(self, source: random.Random) -> None:
        self._change(source.choice((counter.SEEN, counter.SEEN, SUMS)), source, learning_rate=source.choice(FACTORS))

    def _change(self, table: str, source: random.Random, **hyperparameters: Any) -> None:
        change = paramserver.Change(name=f"change {source.randrange(1 << 30)}")

        def work(client: SimulatedClient) -> None:
            arguments = counter.redeclaration(self._stage.story, client.describe(NAME).spec)
            arguments["tables"][table] = counter.retuned(arguments["tables"][table], **hyperparameters)
            client.model(NAME, **arguments, change=change, timeout=COMMAND_TIMEOUT_S)

        self._start_without_job(f"sets {hyperparameters} for {table}", "changes applied", work, source)

    def set_rate(self, source: random.Random) -> None:
        factor = source.choice(FACTORS)

        def work(client: SimulatedClient) -> None:
            model = client.model(NAME)
            setting = self._ledger.begin_setting(factor)
            first_step = model.set_learning_rate(factor * model.spec.optimizer.learning_rate)
            self._ledger.rates.confirm(setting, first_step)

        self._start(f"sets {factor:g} times the declared learning rate", "rates set", work)

    def note_reported_rate(self, client: SimulatedClient) -> None:
        described = client.describe(NAME)
        declared = described.spec.optimizer.learning_rate
        first_step, rate = max(dict(described.rates).items(), default=(0, declared))
        self._ledger.rates.report(rate / declared, first_step)
        if not self._ledger.rates.are_settled():
            self._stage.waive("the reported rate, because a call that has timed out may still change it")

    def edit_row(self, source: random.Random) -> None:
        keys = [key for key in (*ROWS_TO_DELETE, *ROWS_TO_WRITE) if key not in self._ledger.edited]
        if not keys:
            return
        key = source.choice(keys)
        self._ledger.edited.add(key)

        def work(client: SimulatedClient) -> None:
            table = client.model(NAME).tables[SUMS]
            if key in ROWS_TO_DELETE:
                table.delete([key])
            else:
                table.write([key], _ones(1))
            self._ledger.acknowledge([key], [SUMS], self._stage.now_s)

        self._start(f"{'deletes' if key in ROWS_TO_DELETE else 'writes'} row {key}", "rows edited", work)

    def load_over(self, source: random.Random) -> None:
        rollout = Rollout(self._stage, self._servers, source)
        self._start(f"loads a checkpoint over {rollout.name}", "models loaded over others", rollout.load_over)

    def reuse_name(self, source: random.Random) -> None:
        rollout = Rollout(self._stage, self._servers, source)
        self._start(f"deletes {rollout.name} and creates it again", "names reused", rollout.reuse_name)

    def overflow_tensor(self, _source: random.Random) -> None:
        """Let another model diverge. Each later backup contains it."""
        ones = {counter.DENSE: np.ones(2, np.float32)}

        def work(client: SimulatedClient) -> None:
            with client.model(DIVERGED, initial=ones, optimizer=paramserver.sgd(HUGE_RATE), rank=0) as model:
                for _ in range(2):
                    model.push(ones).result()

        self._start("trains another model until it overflows", "tensors overflowed", work)

    # --- the cluster

    def drain(self, source: random.Random) -> None:
        """Drain a server, or end its drain. The replicas move only if the cluster has a spare."""
        node, undo = source.choice(list(self._stage.world.nodes)), source.random() < 0.2
        request = pb.ReshapeRequest(drain=pb.DrainNode(node=node, undo=undo))
        what = f"ends the drain of server {node}" if undo else f"drains server {node}"
        self._start(what, "drains accepted", lambda client: self._admin(client).change(request))

    def change_replicas(self, _source: random.Random) -> None:
        """Switch between three and five replicas. A cluster with too few servers rejects five."""
        wanted = self._stage.replicas = replica_counts.other(self._stage.replicas)
        state = replica_counts.change_to(wanted)
        self._start(f"sets {wanted} replicas", state, lambda client: self._admin(client).set_replicas(wanted))


def _ones(rows: int) -> np.ndarray:
    return np.ones((rows, counter.WIDTHS[SUMS]), np.float32)
