"""The manual's draining unit, whose commands run in systemd's order with mocks of `systemctl` and `paramserver`."""

import os
import re
import shlex
import subprocess
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs/operate/autoscaling.md").read_text()
(UNIT,) = re.findall(r"```ini\n(.*?)```", PAGE, re.DOTALL)


def run(setting, directory, jobs=""):
    """Run the commands of a setting. Return the arguments of each call of `paramserver`, up to `--data-dir`."""
    for name, script in (("systemctl", f"echo '{jobs}'"), ("paramserver", 'echo "$@"')):
        (directory / name).write_text(f"#!/bin/sh\n{script}\n")
        (directory / name).chmod(0o755)
    environment, output = {"PATH": f"{directory}:{os.environ['PATH']}"}, ""
    for line in re.findall(rf"^{setting}=\+?(.*)$", UNIT, re.MULTILINE):
        words = shlex.split(line.replace("/opt/paramserver/bin", str(directory)).replace("/var/lib", str(directory)))
        output += subprocess.run(words, env=environment, capture_output=True, text=True, check=True).stdout
    return [line.partition(" --data-dir")[0] for line in output.splitlines()]


@pytest.mark.parametrize("target", ["reboot", "kexec", "multi-user"])
def test_a_reboot_or_a_restart_of_the_unit_leaves_the_server_as_it_was(tmp_path, target):
    assert run("ExecStop", tmp_path, f"7 {target}.target start waiting") == []
    assert run("ExecStart", tmp_path) == []


def test_a_power_off_drains_and_only_the_next_boot_undoes_that(tmp_path):
    assert run("ExecStop", tmp_path, "7 poweroff.target start waiting") == ["node drain"]
    assert run("ExecStart", tmp_path) == ["node drain --undo"]
    assert run("ExecStart", tmp_path) == []


def test_the_page_uses_the_data_directory_of_the_supplied_configuration():
    supplied = tomllib.loads((ROOT / "deploy/systemd/node.toml").read_text())["data-dir"]
    assert set(re.findall(r"--data-dir (/\S+)", PAGE)) == {supplied}
