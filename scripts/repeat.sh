#!/usr/bin/env bash
# Runs a command with Rust tests several times, also after a failure, and lists the tests that failed.
# Usage: repeat.sh RUNS COMMAND...
set -euo pipefail

[[ $# -gt 1 && "$1" =~ ^[1-9][0-9]*$ ]] || { sed -n 's/^# \(Usage: .*\)/\1/p' "$0" >&2; exit 2; }
runs="$1"
shift
logs="$(mktemp --directory --tmpdir hearth-repeat-XXXXXX)"
failed_runs=0
for run in $(seq "$runs"); do
  started="$SECONDS"
  if "$@" >"$logs/$run.log" 2>&1; then
    # Cargo succeeds if a misspelled filter selects no test.
    grep -q '^test result: .* [1-9][0-9]* passed' "$logs/$run.log" ||
      { echo "run $run of $runs ran no test; check the filter: $logs/$run.log" >&2; exit 2; }
    echo "run $run of $runs passed in $((SECONDS - started)) s"
    rm "$logs/$run.log"
  else
    echo "run $run of $runs FAILED in $((SECONDS - started)) s: $logs/$run.log"
    failed_runs=$((failed_runs + 1))
  fi
done
if [ "$failed_runs" -eq 0 ]; then
  rmdir "$logs"
  exit 0
fi
echo "$failed_runs of $runs runs failed. Failures of each test:"
sed -n 's/^---- \(.*\) stdout ----$/\1/p' "$logs"/*.log | sort | uniq --count | sort --reverse --numeric-sort
exit 1
