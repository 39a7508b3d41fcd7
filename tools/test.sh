#!/usr/bin/env bash
# Lint, then every test, in two parts beside each other. Files that start servers, kill them and mostly wait go three
# at a time (a file's tests share their cluster); what they say comes at the end. Tests that compute go two at a time, at a
# lower priority: they take the time that the others leave. Runs both parts whatever either says; nothing after lint fails.
# Tests marked `long` are left to make test-long.
set -u
cd "$(dirname "$0")/.."

waiting=(tests/whole tests/process)

if [ "${1:-}" = waiting ]; then
    # In this order: the longest are in tests/whole.
    exec .venv/bin/python -m pytest -n 3 --dist loadfile --no-loadscope-reorder -m "not long" "${waiting[@]}"
fi

computing=()
for folder in tests/*/; do
    folder=${folder%/}
    # tests/adapters has targets of its own: make test-engines, test-frameworks, test-gpu, test-jax, test-torch.
    case " ${waiting[*]} tests/adapters tests/__pycache__ " in
        *" $folder "*) ;;
        *) computing+=("$folder") ;;
    esac
done

said=$(mktemp)
# A session of its own: one signal ends all of it, however this script is ended.
setsid tools/test.sh waiting >"$said" 2>&1 </dev/null &
job=$!
trap 'kill -TERM -- "-$job" 2>/dev/null; rm -f "$said"' EXIT

make --no-print-directory lint || exit 1
status=0
nice -n 5 .venv/bin/python -m pytest -n 2 --dist worksteal -m "not long" "${computing[@]}" || status=1
echo "now what ${waiting[*]} say, when they have ended"
wait "$job" || status=1
cat "$said"
if [ "$status" -ne 0 ]; then echo "tests failed: see the summaries above"; fi
exit "$status"
