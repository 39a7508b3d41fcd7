"""Implements `paramserver check-gpu`, which checks that this installation trains correctly on a CUDA device."""

from __future__ import annotations

import json
import re
from importlib.util import find_spec

from paramserver.cli import codes, flags
from paramserver.cli.codes import CommandError
from paramserver.cli.flags import Flag
from paramserver.cli.text import escape


def _device_index(text: str) -> int:
    if (found := re.fullmatch(r"cuda:([0-9]{1,2})", text)) is None:
        raise ValueError("expected a CUDA device such as cuda:1")
    return int(found[1])


DESCRIPTION = (
    "Train a small PyTorch model on a GPU with a temporary local server. Check that every step gives the exact result "
    "of SGD while the GPU lags behind the host, that backward() does not wait for the GPU, and that Run resumes "
    "exactly."
)
EPILOG = "example:\n  paramserver check-gpu --device cuda:1\n"
FLAGS = (
    Flag("--device", "the device to check; without it, cuda:0", _device_index, None, "DEVICE"),
    Flag("--json", "print one JSON object instead of lines"),
)


def run(values: flags.Values, problems: list[str]) -> int:
    if find_spec("torch") is None:
        problems.append("the check needs PyTorch: pip install 'paramserver[torch]'")
    flags.raise_problems(problems, "check-gpu")
    import torch

    from paramserver.lab.gpu_check import check
    from paramserver.processes.errors import ProcessError

    device = torch.device("cuda", values["device"] or 0)
    if device.index >= (count := torch.cuda.device_count()):
        raise CommandError(
            f"there is no device {device}, because PyTorch {torch.__version__} finds {count} CUDA devices",
            "install a CUDA build of PyTorch, and check nvidia-smi and CUDA_VISIBLE_DEVICES",
        )
    try:
        found = dict(check(device))
    except ProcessError as error:
        raise CommandError(error.cause, " | ".join(error.hint.splitlines())) from error
    ok, name = not any(found.values()), torch.cuda.get_device_name(device)
    if values["json"]:
        print(json.dumps({"ok": ok, "device": str(device), "name": name, "torch": torch.__version__, "cases": found}))
    else:
        print(f"{device} ({name}), PyTorch {torch.__version__}")
        for case, problem in found.items():
            print(f"{case}: {f'failed: {escape(problem, 500)}' if problem else 'passed'}")
    return codes.OK if ok else codes.CHECK_FAILED
