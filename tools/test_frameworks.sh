#!/usr/bin/env bash
# Tests of the Transformers, Lightning and Accelerate integrations, in the PyTorch environment. Arguments go to pytest.
# They use one thread, because they compare results bit by bit.
set -eu
cd "$(dirname "$0")/.."
export OMP_NUM_THREADS=1
exec .venv-torch/bin/python -m pytest tests/adapters/frameworks "$@"
