#!/usr/bin/env bash
# Runs the DiLoCo benchmark, then regenerates its tables and plot in docs/benchmarks. Run it on an idle machine.
# Arguments are passed to the benchmark, for example --parts kill,thin.
set -eu
cd "$(dirname "$0")/.."
out=docs/benchmarks/diloco.json
.venv/bin/python -m benchmarks.diloco --out "$out" "$@" >/dev/null
.venv-peers/bin/python -m benchmarks.diloco.plots "$out"
.venv/bin/python -m tools.tables write
