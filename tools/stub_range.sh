#!/usr/bin/env bash
# stub_range.sh PYTHON: test the stubs with the oldest and the newest grpcio and protobuf that pyproject.toml allows.
# The environments are temporary.
set -eu
cd "$(dirname "$0")/.."
python=$1
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT

ranges() { # Prints the requirements from pyproject.toml. With "oldest", pins each to its minimum version.
    "$python" - "$1" <<'PY'
import re, sys, tomllib
with open("pyproject.toml", "rb") as file:
    dependencies = tomllib.load(file)["project"]["dependencies"]
for dependency in dependencies:
    if re.match(r"(grpcio|protobuf)\b", dependency):
        oldest = re.sub(r">=([^,]+),.*", r"==\1", dependency)
        print(oldest if sys.argv[1] == "oldest" else dependency)
PY
}

for end in oldest newest; do
    mapfile -t wanted < <(ranges "$end")
    "$python" -m venv "$directory/$end"
    "$directory/$end/bin/python" -m pip install --quiet --disable-pip-version-check --upgrade "${wanted[@]}"
    echo -n "$end: "
    "$directory/$end/bin/python" -W error::DeprecationWarning:consensus -W error::DeprecationWarning:paramserver \
        tools/stub_range.py
done
