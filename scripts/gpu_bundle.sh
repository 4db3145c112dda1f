#!/usr/bin/env bash
# Packs the tests and benchmarks for a GPU into one archive of at most 50 MiB, for a machine without network, Rust or
# vLLM. It needs Linux with glibc 2.28 or newer, a CUDA driver, and Python 3.11 or newer with numpy.
# Usage: gpu_bundle.sh TARGET_DIR PYTHON_DIR ARCHIVE. Unpack the archive there, and run `./run.sh`.
set -euo pipefail
cd "$(dirname "$0")/.."

target="$1" python="$2" archive="$(realpath -m "$3")"
bytes_max=$((50 << 20))
folder="$(mktemp -d)"
trap 'rm -rf "$folder"' EXIT

# Cargo names test binaries after a hash of their configuration.
tests="$(cargo test --locked -j"${JOBS:-2}" --release -p hearth-fabric --test gpu --no-run --message-format=json |
  sed -n 's/.*"name":"gpu".*"executable":"\([^"]*\)".*/\1/p')"
mkdir -p "$folder/bundle/wheels"
for binary in "$target"/release/{hearthd,hearth-bench} "$tests"; do
  strip -o "$folder/bundle/$(basename "${binary/%gpu-*/gpu-tests}")" "$binary"
done
cp "$python"/wheel/hearth_kv-*.whl "$folder/bundle/wheels"
"$python/venv/bin/python" -m pip --disable-pip-version-check --quiet download --only-binary :all: \
  -d "$folder/bundle/wheels" "$(grep '^pytest==' client/python/tests/requirements.txt)"
mkdir "$folder/bundle/tests"
cp client/python/tests/*.py "$folder/bundle/tests"
cat >"$folder/bundle/run.sh" <<'RUN'
#!/usr/bin/env bash
# Runs the tests and benchmarks for the first GPU. The figures are written to gpu.json.
cd "$(dirname "$0")" || exit
status=0
./gpu-tests --ignored --test-threads 1 device:: || status=1
python3 -m pip install --quiet --no-index --no-deps --upgrade --target site wheels/*.whl &&
  (cd tests && HEARTHD=../hearthd HEARTH_CUDA=libcuda.so.1 PYTHONPATH=../site python3 -m pytest -q test_gpu.py) || status=1
./hearth-bench fabric --part gpu --json gpu.json || status=1
exit "$status"
RUN
chmod +x "$folder/bundle/run.sh"
tar -C "$folder" -cJf "$archive" bundle
size="$(stat -c %s "$archive")"
[ "$size" -le "$bytes_max" ] || { echo "gpu: the archive has $size bytes, more than $bytes_max" >&2; exit 1; }
echo "gpu: $archive has $((size >> 20)) MiB"
