#!/usr/bin/env bash
# The throughput of push and pull, then the tables and plots of docs/benchmarks. Flags go to every suite (--rounds 5). Wants
# the machine to itself. A suite that fails keeps its older result, and the rest is still made.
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
