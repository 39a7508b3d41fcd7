#!/usr/bin/env bash
# Kills a server of each other system, measures paramserver's failover, then rewrites the manual's tables and chart.
# Arguments are passed to benchmarks.faults.peers, for example --faults kill_server,pause_server,kill_worker.
set -eu
cd "$(dirname "$0")/.."
out=benchmarks/results/faults_peers.json
.venv/bin/python -m benchmarks.faults.peers --faults kill_server --repetitions 3 --out "$out" "$@" >/dev/null
tools/bench_failover.sh
