"""A finished backup or rescue of a seed's only model."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from paramserver.admin import backup_folder
from paramserver.admin.backup_folder import Manifest
from paramserver.worker.checkpoint import files
from paramserver.worker.checkpoint.contents import Checkpoint

BACKUP, RESCUE, MIXED = SOURCES = "backup", "rescue", "mixed rescue"


@dataclass(frozen=True)
class Backup:
    """The backup in `path`, which must contain the first `acknowledged` ticks."""

    path: Path
    acknowledged: int = 0

    @cached_property
    def manifest(self) -> Manifest:
        return backup_folder.read(self.path)

    @cached_property
    def checkpoint(self) -> Checkpoint:
        return files.read(self.path / self.manifest.models[0].stored.file)

    @property
    def source(self) -> str:
        return MIXED if self.manifest.models[0].mixed else RESCUE if self.manifest.rescued else BACKUP
