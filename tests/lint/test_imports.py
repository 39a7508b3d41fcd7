"""Tests for the import contracts that `make lint` enforces, and for the modules that the client loads."""

import json
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
BIN = Path(sys.executable).parent

SERVER = ("paramserver.consensus", "paramserver.server", "paramserver.admin", "paramserver.lab", "paramserver.cli")


def run(*command: str, cwd: Path = ROOT) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, cwd=cwd, capture_output=True, text=True, check=False)


# One forbidden import per contract: the importing directory and the imported module.
WRONG = {
    "consensus imports nothing of ours": ("consensus/runtime", "paramserver.wire"),
    "the core imports nothing of consensus but itself": ("consensus/core/raft", "paramserver.consensus.v1"),
    "the core has no clock": ("consensus/core/raft", "time"),
    "consensus: simulation, runtime": ("consensus/storage", "paramserver.consensus.runtime"),
    "each package imports only": ("paramserver/server/rpc", "paramserver.worker.bundled.data"),
    "adapters: the frameworks": ("worker/adapters/shares", "paramserver.worker.adapters.keras"),
    "the adapters import only": ("worker/adapters/jax", "paramserver.worker.transport.lane_ports"),
    "PyTorch: the products": ("paramserver/worker/adapters/pytorch/common", "paramserver.worker.adapters.pytorch.run"),
    "Run: the loop": ("worker/adapters/pytorch/run/state", "paramserver.worker.adapters.pytorch.run.job.signals"),
    "server: node, services": ("paramserver/server/shard", "paramserver.server.rpc"),
    "calls: services, reads": ("paramserver/server/reads", "paramserver.server.rpc.tables"),
    "data group: leader": ("paramserver/server/shard/machine", "paramserver.server.shard.leader.window"),
    "no import cycles": ("paramserver/server/catalogue/rounds", "paramserver.server.catalogue.leader"),
    "worker imports only itself": ("worker/bundled/data", "paramserver.server.known_answers"),
    "worker: adapters, API": ("worker/transport", "paramserver.worker.push"),
    "what both ends share": ("paramserver/wire", "paramserver.consensus.core"),
    "only cli uses lab": ("worker/bundled/training", "paramserver.lab"),
    "chaos: run, what a seed draws": ("paramserver/lab/chaos/faults", "paramserver.lab.chaos.schedule"),
    "nothing imports cli": ("paramserver/lab", "paramserver.cli"),
}


@pytest.fixture(scope="module")
def broken(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """Add each forbidden import to a copy of the source as `wrong<N>.py`. Return the linter's report per contract."""
    copy = tmp_path_factory.mktemp("copy")
    for package in ("consensus", "paramserver", "worker", "tools"):
        shutil.copytree(ROOT / package, copy / package, symlinks=True, ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copy(ROOT / "pyproject.toml", copy)
    for number, (directory, module) in enumerate(WRONG.values()):
        (copy / directory / f"wrong{number}.py").write_text(f"def late() -> None:\n    import {module}\n")
    # Close the cycle. An import under TYPE_CHECKING also counts.
    back = f"paramserver.server.catalogue.rounds.wrong{list(WRONG).index('no import cycles')}"
    with (copy / "paramserver/server/catalogue/leader.py").open("a") as file:
        file.write(f"if TYPE_CHECKING:\n    import {back}\n")
    done = run(str(BIN / "lint-imports"), "--no-cache", cwd=copy)
    assert done.returncode == 1, done.stdout + done.stderr
    _, *parts = re.split(r"\n(.+)\n-+\n", done.stdout.split("\nBroken contracts\n", 1)[1])
    return dict(zip(parts[::2], parts[1::2], strict=True))


@pytest.mark.parametrize("contract", WRONG)
def test_contract_detects_a_forbidden_import(contract: str, broken: dict[str, str]) -> None:
    number = list(WRONG).index(contract)
    (report,) = (report for name, report in broken.items() if name.startswith(contract))
    assert f".wrong{number}" in report


def test_every_contract_has_a_test_case() -> None:
    with (ROOT / "pyproject.toml").open("rb") as file:
        names = [contract["name"] for contract in tomllib.load(file)["tool"]["importlinter"]["contracts"]]
    assert [name for name in names if not name.startswith(tuple(WRONG))] == []
    assert len(names) == len(WRONG)


def test_the_list_of_the_adapters_imports_only_shrinks() -> None:
    """Lower this number when you remove an entry. Raise it only if you split a listed module."""
    with (ROOT / "pyproject.toml").open("rb") as file:
        contracts = {contract["id"]: contract for contract in tomllib.load(file)["tool"]["importlinter"]["contracts"]}
    assert len(contracts["adapter-imports"]["modules"]) <= 90


def loaded_by(statement: str) -> set[str]:
    done = run(sys.executable, "-c", f"import json, sys; {statement}; print(json.dumps(sorted(sys.modules)))")
    assert done.returncode == 0, done.stderr
    return set(json.loads(done.stdout))


@pytest.mark.parametrize(
    "statement", ["import paramserver.worker", "import paramserver", "import paramserver; paramserver.connect"]
)
def test_client_import_loads_no_server_module(statement: str) -> None:
    loaded = loaded_by(statement)
    assert sorted(name for name in loaded if name.startswith(SERVER)) == []


def test_worker_and_consensus_are_imported_only_through_paramserver() -> None:
    """No file imports them as top-level packages. In a checkout, that would load a second copy of each module."""
    matches = run("git", "grep", "-nE", r"^\s*(from|import) (worker|consensus)\b", "--", "*.py", "*.pyi", "*.md").stdout
    assert matches == ""


def test_client_and_cli_imports_load_no_optional_dependency() -> None:
    statement = "import paramserver; paramserver.connect; paramserver.jax; import paramserver.cli"
    assert loaded_by(statement) & {"rich", "sklearn", "cupy", "torch", "jax", "psutil"} == set()


def test_no_file_imports_a_test_module() -> None:
    """Helpers that several tests share are in modules of their own."""
    pattern = re.compile(r"^\s*(from|import) tests\S*(\.| import )test_", re.MULTILINE)
    tests = Path(__file__).resolve().parents[1]
    assert [path.name for path in tests.rglob("*.py") if pattern.search(path.read_text())] == []
