"""The documented import path of the C extension. `python -m paramserver.wire.kernels` builds it in place."""

from paramserver.numerics.kernels import build, in_use, problem

__all__ = ["build", "in_use", "problem"]

if __name__ == "__main__":
    raise SystemExit(build.main(force=True))
