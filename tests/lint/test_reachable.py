"""Every module in the wheel is reachable from a command or a public import. Helpers of tests belong in `tests/`."""

import ast
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
DIRECTORIES = {"paramserver": "paramserver", "consensus": "paramserver.consensus", "worker": "paramserver.worker"}
PUBLIC = ("__main__", "aio", "errors", "flower", "jax", "keras", "lightning", "torch", "transformers", "vllm")
STUBS = (
    "consensus.v1.consensus_pb2_grpc",
    "v1.reader_pb2_grpc",
    "v1.standard.health_pb2_grpc",
    "v1.standard.reflection_pb2_grpc",
)
ROOTS = (*PUBLIC, "wire.kernels", *STUBS)
"""The manual documents `wire.kernels`. The others are generated with the stubs that the package uses."""
COMPUTED = {
    # Modules whose names are computed at run time, and the module that loads each one.
    "cli.jobs.launcher.hook.sitecustomize": "cli.jobs.launcher.standby",
    "lab.chaos.asynchronous": "lab.chaos.load",
    "lab.chaos.counter": "lab.chaos.load",
    "lab.chaos.large": "lab.chaos.load",
    "lab.chaos.reader": "lab.chaos.load",
    "lab.chaos.readers": "lab.chaos.load",
    "worker.adapters.pytorch.optimizer.collectives.backend": "worker.adapters.pytorch.optimizer.collectives",
}


def mentions(module: str, source: str) -> Iterator[str]:
    """Yield the names that a module may load: its package, its imports, and strings as in `import_module` or `-m`."""
    yield module.rpartition(".")[0]
    yield from (f"paramserver.{one}" for one, loader in COMPUTED.items() if module == f"paramserver.{loader}")
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from (node.module or "", *(f"{node.module}.{alias.name}" for alias in node.names))
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield from (node.value.partition(":")[0], f"{node.value}.__main__")


def unreachable(graph: Mapping[str, set[str]]) -> list[str]:
    reached, pending = set(), [f"paramserver.{name}" for name in ROOTS]
    while pending:
        if (module := pending.pop()) not in reached:
            reached.add(module)
            pending += graph[module] & graph.keys()
    return sorted(graph.keys() - reached)


@pytest.fixture(scope="module")
def graph() -> dict[str, set[str]]:
    found = {}
    for directory, package in DIRECTORIES.items():
        for path in (ROOT / directory).rglob("*.py"):
            parts = path.relative_to(ROOT / directory).with_suffix("").parts
            module = ".".join((package, *parts)).removesuffix(".__init__")
            found[module] = set(mentions(module, path.read_text(encoding="utf-8")))
    return found


def test_every_module_is_reachable(graph: dict[str, set[str]]) -> None:
    assert unreachable(graph) == []


def test_modules_that_only_import_each_other_are_found(graph: dict[str, set[str]]) -> None:
    sources = {"paramserver.lab.a": "from paramserver.lab import b", "paramserver.lab.b": "import paramserver.lab.a"}
    added = {module: set(mentions(module, source)) for module, source in sources.items()}
    assert unreachable(graph | added) == list(sources)
    command = {"paramserver.cli.lab.sim_run": graph["paramserver.cli.lab.sim_run"] | {"paramserver.lab.a"}}
    assert unreachable(graph | added | command) == []
