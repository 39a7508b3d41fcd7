"""Implements `paramserver check-gpu`, which checks that this installation trains correctly on a CUDA device."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from importlib.util import find_spec
from typing import NamedTuple

from paramserver.cli import codes, flags
from paramserver.cli.codes import CommandError
from paramserver.cli.flags import Flag
from paramserver.cli.text import escape


def _device_index(text: str) -> int:
    if (found := re.fullmatch(r"cuda:([0-9]{1,2})", text)) is None:
        raise ValueError("expected a CUDA device such as cuda:1")
    return int(found[1])


DESCRIPTION = (
    "Check PyTorch and CuPy, whichever are installed, on a GPU with a temporary local server. The GPU is kept busy, so "
    "that it lags behind the host. With PyTorch, check that every step gives the exact result of SGD, that backward() "
    "does not wait for the GPU, and that Run resumes exactly. With CuPy, check that steps, lookups and published "
    "weights are bit-identical to those with NumPy. The check also fails if the libraries use different major versions "
    "of CUDA, or a newer one than the driver supports."
)
EPILOG = "example:\n  paramserver check-gpu --device cuda:1\n"
FLAGS = (
    Flag("--device", "the device to check; without it, cuda:0", _device_index, None, "DEVICE"),
    Flag("--json", "print one JSON object instead of lines"),
)


class Library(NamedTuple):
    """An installed library. `gpu` is the name of the device to check. If it is empty, `problem` gives the reason."""

    version: str
    gpu: str = ""
    problem: str = ""
    cases: Iterator[tuple[str, str]] = iter(())
    """Runs the checks, and yields the name and the problem of each."""


def _pytorch(number: int) -> Library:
    import torch

    from paramserver.lab.gpu_check import check

    if number >= (count := torch.cuda.device_count()):
        return Library(torch.__version__, problem=f"PyTorch {torch.__version__} finds {count} CUDA devices")
    device = torch.device("cuda", number)
    return Library(torch.__version__, torch.cuda.get_device_name(device), cases=check(device))


def _cupy(number: int) -> Library:
    from paramserver.worker.device.guard import in_a_line

    version = ""
    try:
        import cupy

        version = cupy.__version__
        if number >= (count := cupy.cuda.runtime.getDeviceCount()):
            return Library(version, problem=f"CuPy {version} finds {count} CUDA devices")
        name = cupy.cuda.runtime.getDeviceProperties(number)["name"].decode()
    except Exception as error:  # A broken installation can raise any exception.
        return Library(version, problem=f"CuPy fails with {in_a_line(error)}")
    from paramserver.lab.cupy_check import check

    return Library(version, name, cases=((f"CuPy, {case}", problem) for case, problem in check(number)))


def _compiler() -> int | None:
    """Return the major version of the NVRTC that CuPy loads. It may come from another package than CuPy's own."""
    try:
        from cupy.cuda import nvrtc

        return int(nvrtc.getVersion()[0])
    except Exception:  # The checks of CuPy report a broken installation.
        return None


LIBRARIES = {"torch": ("PyTorch", _pytorch), "cupy": ("CuPy", _cupy)}


def run(values: flags.Values, problems: list[str]) -> int:
    from paramserver.worker.device.installation import installed

    installation = installed()
    if not (modules := [module for module in LIBRARIES if find_spec(module)]):
        problems.append(f"the check needs PyTorch or CuPy: pip install 'paramserver[torch]', or {installation.hint()}")
    flags.raise_problems(problems, "check-gpu")
    from paramserver.processes.errors import ProcessError

    number = values["device"] or 0
    device, libraries = f"cuda:{number}", {LIBRARIES[module][0]: LIBRARIES[module][1](number) for module in modules}
    mixture = installation.mixture(_compiler() if "cupy" in modules else None)
    if not (name := next((library.gpu for library in libraries.values() if library.gpu), "")):
        raise CommandError(
            f"there is no device {device}, because {' and '.join(one.problem for one in libraries.values())}",
            mixture
            or "check that nvidia-smi lists the device, that CUDA_VISIBLE_DEVICES does not hide it, and that your "
            f"{' or '.join(libraries)} is built for CUDA; --device selects another one",
        )
    found = {"CUDA versions": mixture} if mixture else {}
    found |= {title: library.problem for title, library in libraries.items() if library.problem}
    try:
        for library in libraries.values():
            found.update(library.cases)
    except ProcessError as error:
        raise CommandError(error.cause, " | ".join(error.hint.splitlines())) from error
    ok = not any(found.values())
    if values["json"]:
        versions = {key: libraries[title].version if key in modules else None for key, (title, _) in LIBRARIES.items()}
        print(json.dumps({"ok": ok, "device": device, "name": name, **versions, "cases": found}))
    else:
        print(f"{device} ({name}), {', '.join(f'{title} {one.version}' for title, one in libraries.items())}")
        for case, problem in found.items():
            print(f"{case}: {f'failed: {escape(problem, 500)}' if problem else 'passed'}")
    return codes.OK if ok else codes.CHECK_FAILED
