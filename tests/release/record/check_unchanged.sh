#!/usr/bin/env bash
# Fails if a golden file differs from its first committed version, or is missing. `make lint` runs it.
set -euo pipefail
cd "$(dirname "$0")/../../.."

# Release 0.1.0. Golden files have only been added since.
FIRST_RELEASE=177a623d
GOLDEN=tests/release/golden
# This file has one frame in each line, and gains the lines of new frames.
FRAMES=proto/src/frame/tests/golden.txt

fail() { printf 'golden: %s\n' "$*" >&2; exit 1; }

git cat-file -e "$FIRST_RELEASE" 2>/dev/null || fail "the check needs a clone with its history. Run: git fetch --unshallow"
commits="$FIRST_RELEASE $(git rev-list --reverse "$FIRST_RELEASE..HEAD" -- "$GOLDEN")"

declare -A is_checked
for commit in $commits; do
  while read -r _ _ blob path; do
    if [ -z "${is_checked[$path]:-}" ] && [ "$(git hash-object "$path" 2>/dev/null)" != "$blob" ]; then
      fail "$path has changed or is missing. Correct the code instead, and run: git checkout $commit -- $path"
    fi
    is_checked[$path]=1
  done < <(git ls-tree -r "$commit" -- "$GOLDEN")
done

for commit in $FIRST_RELEASE $(git rev-list "$FIRST_RELEASE..HEAD" -- "$FRAMES"); do
  lost_frames="$(git show "$commit:$FRAMES" | grep --invert-match --line-regexp --fixed-strings --file "$FRAMES" || true)"
  [ -e "$FRAMES" ] && [ -z "$lost_frames" ] || fail "$FRAMES lacks these lines of commit $commit: $lost_frames"
done
