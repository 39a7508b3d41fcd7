#!/usr/bin/env bash
# Runs the same fault drills on paramserver and on other systems, then regenerates the tables and charts.
# Arguments are passed to benchmarks.faults.peers, for example --quick.
set -eu
cd "$(dirname "$0")/.."
out=benchmarks/results
ours=$(mktemp -d)
trap 'rm -rf "$ours"' EXIT
# A failed check exits with 1. Its result is stored too, so that the table shows it.
.venv/bin/paramserver chaos run --plan benchmarks/faults/peers/ours.json --out "$ours/run" || test $? -eq 1
cp "$ours/run/chaos.json" "$out/faults_ours.json"
.venv/bin/python -m benchmarks.faults.peers --out "$out/faults_peers.json" "$@" >/dev/null
.venv/bin/python -m benchmarks.charts
.venv/bin/python -m tools.tables write
