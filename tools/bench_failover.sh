#!/usr/bin/env bash
# Measures how long training stalls after a leader is lost, then rewrites the manual's tables and charts.
# Run it on an idle machine.
set -eu
cd "$(dirname "$0")/.."
runs=$(mktemp -d)
trap 'rm -rf "$runs"' EXIT
for plan in kill_leader handed_over_and_silent; do
    # A failed check exits with 1. Its result is stored too, so that the table shows it.
    .venv/bin/paramserver chaos run --plan "benchmarks/faults/$plan.json" --seed 20261122 --out "$runs/$plan" || test $? -eq 1
    cp "$runs/$plan/chaos.json" "benchmarks/results/chaos_$plan.json"
done
.venv/bin/python -m benchmarks.push_pull --suite stalls --rounds 3 --kills 6 --out docs/benchmarks/push_pull-stalls.json >/dev/null
.venv/bin/python -m benchmarks.charts
.venv/bin/python -m tools.tables write
