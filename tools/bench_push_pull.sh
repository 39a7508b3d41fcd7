#!/usr/bin/env bash
# Measures push and pull throughput, then regenerates the tables and charts. Run it on an idle machine.
# Arguments are passed to every suite, for example --rounds 5.
# If a suite fails, its previous result is kept and the remaining steps still run.
set -u
cd "$(dirname "$0")/.."
out=docs/benchmarks
mkdir -p "$out"
status=0

suite() {
    local name=$1
    shift
    echo "== $name" >&2
    .venv/bin/python -m benchmarks.push_pull --suite "$name" --out "$out/push_pull-$name.json" "$@" >/dev/null || status=1
}
suite figures --workers 2,4 --peers torch-rpc,gloo,redis,ray --rounds 3 --seconds 2 "$@"
suite tls --rounds 3 --seconds 2 "$@"
.venv/bin/python -m benchmarks.kernels --out "$out/kernels.json" >/dev/null || status=1
.venv/bin/python -m benchmarks.charts || status=1
.venv/bin/python -m tools.tables write || status=1
exit "$status"
