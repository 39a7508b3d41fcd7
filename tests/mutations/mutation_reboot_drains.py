"""The manual's draining unit takes a reboot for a power-off."""

from pathlib import Path

import pytest

NAME = "reboot_drains"
HAZARD = "22: a reboot moves all replicas off a server"
CAUGHT_BY = [
    "tests/process/test_process_draining_unit.py::test_a_reboot_or_a_restart_of_the_unit_leaves_the_server_as_it_was",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    read_text = Path.read_text

    def with_reboot(self, *arguments, **options):
        text = read_text(self, *arguments, **options)
        return text.replace("(poweroff|halt)", "(poweroff|halt|reboot)") if self.name == "autoscaling.md" else text

    monkeypatch.setattr(Path, "read_text", with_reboot)
