# Hearth: `make demo` starts a cluster and runs a workload, `make test` runs the tests.
# Both first install missing packages with the system's package manager.

include scripts/variables.mk

.PHONY: help demo test lint check docs build dist wheel gpu-bundle agents agentx kernel golden
help:
	@echo "make demo             runs an agent workload on three nodes and verifies every byte"
	@echo "make agents           shows agents on two real engines with and without Hearth (8 GB)"
	@echo "make test             runs the Rust tests"
	@echo "make test SUITE=NAME  runs other suites; SUITE=list names them, and SUITE=all runs the long ones (hours, root)"
	@echo "make lint             checks formatting, wording, links, clippy, ruff, mypy and licences"
	@echo "make check            runs what CI runs: demo, test, lint, and the suites whose inputs have changed (8 GB)"
	@echo "make docs             writes the generated pages of docs/reference"
	@echo "make build            builds all binaries with optimisation"
	@echo "make dist             builds the wheel, the Debian package, the tarball and the image in dist/"
	@echo "make gpu-bundle       packs the check of a GPU host, for a machine without network or Rust"
	@echo "make bench-NAME       runs a benchmark of docs/benchmarks.md, such as bench-agents or bench-overload"

# Builds a prerequisite, such as a Python environment.
PREPARE = $(MAKE) --no-print-directory -f scripts/environments.mk

# TRACE=FILE replays a trace. DEMO_FLAGS=--help lists the other options.
# With an example among the targets, Cargo selects the features of the tests, so `make test` reuses every crate.
demo:
	@scripts/setup.sh
	@echo "demo: compiling Hearth. The first time, this takes four to six minutes on two cores; JOBS=N uses N cores."
	cargo build $(CARGO_FLAGS) --no-default-features --bin hearthd --bin hearth-bench --example put_and_get
	"$(DEBUG_DIR)/hearth-bench" demo $(if $(TRACE),--trace "$(TRACE)") $(DEMO_FLAGS)

ifeq ($(SUITE),)
# Most tests with processes wait for timeouts and elections, so more tests than cores run at once.
test: export RUST_TEST_THREADS ?= $(shell expr $$(nproc) + 4)
test:
	@scripts/setup.sh
	$(CARGO_TEST) --tests
	cargo test $(CARGO_FLAGS) --doc
else
# SUITE is cleared, because some suites run `make test` themselves.
test:
	@$(MAKE) --no-print-directory -f tests/suites.mk $(addprefix test-,$(SUITE)) SUITE=
endif

lint:
	@$(MAKE) --no-print-directory -f scripts/lint/lint.mk lint

check:
	.ci/run

# Tests compare the pages of docs/reference with the code. With this variable they write the pages.
docs:
	@scripts/setup.sh
	HEARTH_WRITE_DOCS=1 $(CARGO_TEST) --tests reference_tests::

agents agentx:
	@$(MAKE) --no-print-directory -f bench/benchmarks.mk $@

bench-%:
	@$(MAKE) --no-print-directory -f bench/benchmarks.mk $@

# Builds and packages

# Cargo unifies features within one command. The simulations need virtual time and planted bugs, so they get their own.
build:
	$(PREPARE) release-programs
	cargo build --release $(CARGO_FLAGS) -p hearth-chaos -p hearth-bench --features scale,sim \
		--bin hearth-chaos --bin hearth-chaos-cluster --bin hearth-bench-scale --bin hearth-bench-pool
	@echo 'To use the programs, run: export PATH="$(RELEASE_DIR):$$PATH"'

# Compiles the GPU kernel. The result is committed, so that neither a build nor a user needs CUDA's compiler.
kernel:
	$(PREPARE) python-environment
	ptx="$$("$(PYTHON_DIR)/venv/bin/python" scripts/compile_kernel.py)" && echo "$$ptx" >fabric/src/drivers/cuda/move_block.ptx

# The client alone is built with other features than together with the server. A separate target folder avoids rebuilds.
wheel:
	$(PREPARE) python-environment
	rm -rf "$(PYTHON_DIR)/wheel"
	CARGO_TARGET_DIR="$(PYTHON_DIR)/target" "$(PYTHON_DIR)/venv/bin/maturin" build --quiet --release $(CARGO_FLAGS) \
		--manifest-path python/Cargo.toml --out "$(PYTHON_DIR)/wheel"
	@ls "$(PYTHON_DIR)"/wheel/hearth_kv-*.whl

# ARCH=aarch64 or ARCH=x86_64 builds for another architecture than that of this host.
dist:
	$(PREPARE) dist-environment
	rm -rf dist
	export PATH="$(DIST_DIR)/venv/bin:$$PATH" && binaries="$$(JOBS=$(JOBS) deploy/dist/compile.sh $(ARCH))" && \
		deploy/dist/package.py "$$binaries" dist

# Packs what `run.sh` in the archive needs on a machine with a GPU, without network, Rust or vLLM.
gpu-bundle:
	$(PREPARE) dist-environment
	PATH="$(DIST_DIR)/venv/bin:$$PATH" JOBS=$(JOBS) scripts/gpu_bundle.sh $(ARCH) "$(or $(BUNDLE),hearth-gpu.tar.xz)"

# Writes the golden files of a release.
golden:
	@$(MAKE) --no-print-directory -f tests/suites.mk golden
