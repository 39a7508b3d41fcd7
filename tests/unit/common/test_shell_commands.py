"""A shell reads the name in a suggested command as one argument."""

import subprocess

import pytest

from paramserver.common.shell import suggested_command


@pytest.mark.parametrize("name", ["plain", "two words", "it's", "a;echo b", "$(echo a)", "*", "gpt@best run"])
def test_a_shell_passes_the_name_unchanged(name):
    script = 'paramserver() { printf "%s\\n" "$@"; }; ' + suggested_command("model divide", name, "--to", "7")
    printed = subprocess.run(["sh", "-c", script], capture_output=True, text=True, check=True).stdout
    assert printed.splitlines() == ["model", "divide", name, "--to", "7"]


def test_a_name_that_looks_like_a_flag_comes_last():
    assert suggested_command("weights rollback", "-w", "--to", "7") == "paramserver weights rollback --to 7 -- -w"
