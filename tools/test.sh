#!/usr/bin/env bash
# Runs lint and the tests that tests/quick.txt lists. With the argument `slow`, runs all other core tests.
#
# The tests run in two concurrent parts. Tests that start servers mostly wait, so up to three files run at a time, and their
# output is printed at the end. Tests that compute run two at a time, at a lower priority. A failure in one part does
# not stop the other, but a lint failure stops both. Tests that are marked `long` are left to make test-long.
set -u
cd "$(dirname "$0")/.."

if [ "${1:-}" = slow ]; then
    paths=(tests/*/) marks="slow and not long" files=3
else
    mapfile -t paths <tests/quick.txt
    marks="not slow and not long" files=0
fi

waiting=() computing=()
for path in "${paths[@]}"; do
    case $path in
        tests/adapters/ | tests/__pycache__/) ;; # The adapters have targets of their own, such as make test-torch.
        tests/end_to_end* | tests/process*) waiting+=("$path") ;;
        *) computing+=("$path") ;;
    esac
done

# With CI_LOGS, you can watch this part while it runs.
output=$(mktemp -p "${CI_LOGS:-}" process-tests.XXXXXX)
# In a session of its own, one signal ends all of its processes, however this script ends.
setsid .venv/bin/python -m pytest -n "$files" --dist loadfile --no-loadscope-reorder -m "$marks" "${waiting[@]}" \
    >"$output" 2>&1 </dev/null &
job=$!
trap 'kill -TERM -- "-$job" 2>/dev/null; rm -f "$output"' EXIT

if [ "${1:-}" != slow ]; then make --no-print-directory lint || exit 1; fi
status=0
nice -n 5 .venv/bin/python -m pytest -n 2 --dist worksteal -m "$marks" "${computing[@]}" || status=1
echo "waiting for ${waiting[*]}"
wait "$job" || status=1
cat "$output"
if [ "$status" -ne 0 ]; then echo "tests failed: see the summaries above"; fi
exit "$status"
