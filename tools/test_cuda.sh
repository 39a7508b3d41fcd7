#!/usr/bin/env bash
# The PyTorch tests that are marked `cuda`, on real GPUs or on simulated ones (tests/adapters/devices.py). Arguments go
# to pytest, and paths among them replace the default directories. CUDA_PYTHON names another Python that has the packages
# of tools/torch-requirements.txt.
set -eu
cd "$(dirname "$0")/.."
export OMP_NUM_THREADS=1 PARAMSERVER_TEST_CUDA=1
directories="tests/adapters/cuda tests/adapters/torch tests/adapters/frameworks"
exec "${CUDA_PYTHON:-.venv-torch/bin/python}" -m pytest -m cuda -o testpaths="$directories" "$@"
