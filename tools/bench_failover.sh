#!/usr/bin/env bash
# Measures how long training stalls after a leader is lost, then rewrites the manual's tables and chart.
# Run it on an idle machine.
set -eu
cd "$(dirname "$0")/.."
runs=$(mktemp -d)
trap 'rm -rf "$runs"' EXIT
# A failed check exits with 1. Its result is stored too, so that the table shows it.
.venv/bin/paramserver chaos run --plan benchmarks/faults/peers/ours.json --out "$runs/run" || test $? -eq 1
cp "$runs/run/chaos.json" benchmarks/results/faults_ours.json
.venv/bin/python -m benchmarks.charts
.venv/bin/python -m tools.tables write
