#!/usr/bin/env bash
# wheel_range.sh PYTHON...: build a wheel with each Python, and run the extension's tests on every wheel with every Python.
# The environments are temporary.
set -euo pipefail
cd "$(dirname "$0")/.."
if [ $# -lt 2 ]; then
    echo 'name the oldest and the newest Python: make test-wheels PYTHONS="python3.14 python3.15"' >&2
    exit 2
fi
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
pip() { "$1/bin/python" -m pip --quiet --disable-pip-version-check "${@:2}"; }

for python in "$@"; do
    environment=$directory/python$("$python" -c 'import platform; print(platform.python_version())')
    "$python" -m venv "$environment"
    pip "$environment" wheel --no-deps --wheel-dir "$environment/dist" .
    pip "$environment" install --no-compile "$environment"/dist/*-abi3-*.whl pytest ml-dtypes
done

# Outside the repository, the tests import the installed package.
cp -r tests "$directory"
cd "$directory"
for environment in python*; do
    for builder in python*; do
        echo "built by $builder, run by $environment"
        pip "$environment" install --no-compile --no-deps --force-reinstall "$builder"/dist/*.whl
        "$environment/bin/python" -m pytest -q --import-mode=importlib --confcutdir tests/unit/numerics/kernels \
            tests/unit/numerics/kernels/test_kernels_{bits,fuzz}.py | tail -n 20
    done
done
