"""Generate the protobuf and gRPC stubs from proto/, or check that the committed stubs are up to date.

Runs in .venv-protoc:

    python tools/protos.py write          write the stubs into their packages
    python tools/protos.py check          exit 1 and name the files that differ

The compiler is old on purpose. Stubs from a new one reject older protobuf and grpcio runtimes, which are common on GPU
machines. We therefore cannot use protobuf editions.
"""

import argparse
import ast
import contextlib
import importlib.metadata
import os
import re
import sys
import tempfile
from pathlib import Path

from grpc_tools import protoc

ROOT = Path(__file__).resolve().parent.parent
PROTO = ROOT / "proto"
GENERATOR = "1.75.1"  # of grpcio-tools; as in pyproject.toml
SUFFIXES = ("_pb2.py", "_pb2.pyi", "_pb2_grpc.py", "_pb2_grpc.pyi")


def sources() -> list[Path]:
    result = sorted(path.relative_to(PROTO) for path in PROTO.rglob("*.proto"))
    if not result:
        sys.exit(f"no .proto files under {PROTO}")
    return result


def generate(out: Path) -> None:
    # The plugins of mypy-protobuf are installed next to this interpreter.
    os.environ["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ.get('PATH', '')}"
    flags = [f"--{kind}_out={out}" for kind in ("python", "grpc_python")]
    # Without `quiet`, the plugin prints the name of each file that it writes.
    flags += [f"--{kind}_out=quiet:{out}" for kind in ("mypy", "mypy_grpc")]
    for source in sources():
        code = protoc.main(["protoc", f"--proto_path={PROTO}", *flags, str(PROTO / source)])
        if code != 0:
            sys.exit(f"protoc failed on {source}")
    # protoc derives imports from the .proto file's path, but the only installed package is paramserver.
    for stub in (out / "consensus").rglob("*_pb2_grpc.py*"):
        text = re.sub(r"^from consensus\.", "from paramserver.consensus.", stub.read_text(), flags=re.MULTILINE)
        if stub.suffix == ".pyi":
            text = re.sub(r"(?<![\w.])consensus\.v1\.", "paramserver.consensus.v1.", text)
        stub.write_text(text)
    # gRPC's own packages define the same names in the default pool, and a process may import both.
    for stub in out.glob("paramserver/v1/standard/*_pb2.py"):
        stub.write_text(stub.read_text().replace("_descriptor_pool.Default()", "_descriptor_pool.DescriptorPool()"))


def committed_stubs() -> set[Path]:
    packages = {source.parent for source in sources()}
    return {
        path.relative_to(ROOT)
        for package in packages
        for path in (ROOT / package).glob("*")
        if path.name.endswith(SUFFIXES)
    }


def descriptor(text: str) -> bytes:
    """The serialized file descriptor inside a _pb2.py."""
    match = re.search(r"AddSerializedFile\((b'(?:[^'\\]|\\.)*')\)", text)
    if match is None:
        raise ValueError("the stub has no serialized descriptor")
    value = ast.literal_eval(match.group(1))
    assert isinstance(value, bytes)
    return value


def same(committed: Path, fresh: Path, exact: bool) -> bool:
    if exact:
        return committed.read_bytes() == fresh.read_bytes()
    if committed.name.endswith("_pb2.py"):
        return descriptor(committed.read_text()) == descriptor(fresh.read_text())
    return True


def check() -> int:
    exact = importlib.metadata.version("grpcio-tools") == GENERATOR
    with tempfile.TemporaryDirectory() as directory:
        fresh_root = Path(directory)
        generate(fresh_root)
        fresh = {path.relative_to(fresh_root) for path in fresh_root.rglob("*") if path.is_file()}
        committed = committed_stubs()
        problems = [f"{path}: missing" for path in sorted(fresh - committed)]
        problems += [f"{path}: has no source in proto/" for path in sorted(committed - fresh)]
        problems += [
            f"{path}: differs from the stub generated from proto/"
            for path in sorted(fresh & committed)
            if not same(ROOT / path, fresh_root / path, exact)
        ]
    for problem in problems:
        print(problem)
    if problems:
        print("the stubs are stale: run `make protos` and commit what it writes")
        return 1
    print(f"{len(fresh)} stubs are fresh ({'text' if exact else 'descriptors'} compared)")
    return 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("action", choices=["write", "check"])
    parser.add_argument("--any-generator", action="store_true", help="write even with another version of grpcio-tools")
    arguments = parser.parse_args()
    if arguments.action == "check":
        return check()
    if not arguments.any_generator and importlib.metadata.version("grpcio-tools") != GENERATOR:
        sys.exit(f"stubs are written with grpcio-tools {GENERATOR}, which needs Python 3.14")
    for stale in committed_stubs():
        with contextlib.suppress(FileNotFoundError):
            (ROOT / stale).unlink()
    generate(ROOT)
    return 0


if __name__ == "__main__":
    sys.exit(main())
