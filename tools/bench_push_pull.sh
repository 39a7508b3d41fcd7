#!/usr/bin/env bash
# Measures push and pull throughput, then regenerates the tables and charts. Run it on an idle machine.
# Arguments are passed to the benchmark, for example --rounds 5.
set -eu
cd "$(dirname "$0")/.."
.venv/bin/python -m benchmarks.push_pull --workers 2 --peers floor,torch-rpc,gloo,redis,ray --rounds 3 --seconds 2 \
    --out benchmarks/results/push_pull-figures.json "$@" >/dev/null
.venv/bin/python -m benchmarks.charts
.venv/bin/python -m tools.tables write
