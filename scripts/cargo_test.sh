#!/usr/bin/env bash
# Does what `cargo test` does, but runs several test programs at once, and fails if no test has run.
# Usage: cargo_test.sh CARGO_ARGUMENT... The arguments must select targets other than doctests, which rustdoc runs.
# TEST_PROGRAMS is how many programs run at once.
set -euo pipefail

# Cargo calls this script in place of each test program. It saves the command, with Cargo's folder and variables.
if [ "${1:-}" = --enqueue ]; then
  queue="$2"
  shift 2
  number="$(find "$queue" -name '*.sh' | wc -l)"
  # `export -p` would omit names such as CARGO_BIN_EXE_hearth-bench.
  mapfile -d '' -t variables < <(env -0)
  printf '%q ' exec env --chdir="$PWD" "${variables[@]}" "$@" >"$queue/$((1000 + number))-$(basename "$1").sh"
  exit 0
fi

queue="$(mktemp --directory --tmpdir hearth-tests-XXXXXX)"
trap 'rm -rf "$queue"' EXIT
cargo --config "target.'cfg(all())'.runner = ['$(realpath "$0")', '--enqueue', '$queue']" test "$@"

# Runs a saved command, and prints its output in one piece.
run() {
  local name
  name="$(basename "$1" .sh | cut -d - -f 2)"
  bash "$1" >"$1.log" 2>&1 </dev/null || echo "$name" >>"$queue/failed"
  flock "$queue" sed "1i\\=== $name" "$1.log"
}
export queue
export -f run
echo "test: the output of each program follows when it has ended"
# Cargo begins with the programs of the root package, which take longest.
find "$queue" -name '*.sh' -print0 | sort -z | xargs -0 -r -n 1 -P "${TEST_PROGRAMS:-2}" bash -c 'run "$1"' _

passed="$(find "$queue" -name '*.log' -exec cat {} + | awk '/^test result: / { count += $4 } END { print count + 0 }')"
if [ -e "$queue/failed" ]; then
  sed -n 's/^---- \(.*\) stdout ----$/test: failed: \1/p' "$queue"/*.log >&2
  echo "test: these programs have failed: $(xargs <"$queue/failed")" >&2
  exit 1
fi
if [ "$passed" -eq 0 ]; then
  echo "test: no test has run; check the filter: $*" >&2
  exit 1
fi
echo "test: $passed tests have passed"
