# Hearth: `make demo` starts a cluster and runs a workload, `make test` runs the tests.
# Both first install missing packages with the system's package manager.

# Builds and tools are kept outside the clone.
CACHE_DIR := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/hearth
export CARGO_TARGET_DIR ?= $(CACHE_DIR)/target
# Only once, also if make runs make: pyo3 is compiled again whenever PATH changes.
ifneq ($(firstword $(subst :, ,$(PATH))),$(HOME)/.cargo/bin)
export PATH := $(HOME)/.cargo/bin:$(PATH)
endif

JOBS ?= 2
# The architecture of `make dist` and `make gpu-bundle`.
ARCH := $(shell uname -m)
CARGO_FLAGS := --locked -j$(JOBS)
CARGO_TEST := scripts/cargo_test.sh $(CARGO_FLAGS)
# `make demo` and the tests use the dev profile, and `make build` the release profile (see Cargo.toml).
DEBUG_DIR := $(CARGO_TARGET_DIR)/debug
RELEASE_DIR := $(CARGO_TARGET_DIR)/release
# Folder for the wheel, and for the tools that build, check and test the Python package.
PYTHON_DIR := $(CACHE_DIR)/python
# The PYTHONPATH of tests and benchmarks: the package `hearth` in the folder of a build, and `hearth_testkit`.
python_path = $(1)/python:$(CURDIR)/testkit/python
# Folder for the tools that build the artifacts of a release.
DIST_DIR := $(CACHE_DIR)/dist

.PHONY: help
help:
	@echo "make demo          runs an agent workload on three nodes and verifies every byte"
	@echo "make agents        shows agents on two real engines with and without Hearth (8 GB)"
	@echo "make test          runs the Rust tests"
	@echo "make sim           runs the simulations with thousands of seeds, and checks that they find every planted bug"
	@echo "make lint          checks formatting, wording, links, clippy, ruff, mypy and licences"
	@echo "make check         runs what CI runs: demo, test, sim, lint, and the tests of the adapters (8 GB)"
	@echo "make check-all     also runs real engines, emulated machines and Kubernetes (hours, root)"
	@echo "make docs          writes the generated pages of docs/reference"
	@echo "make build         builds all programs with optimisation, for the commands of docs/benchmarks.md"
	@echo "make dist          builds the wheel, the Debian package, the tarball and the image in dist/"
	@echo "make gpu-bundle    packs the check of a GPU host, for a machine without network or Rust"
	@echo "make bench-agents  compares the work that Hearth and its peers save, on real engines (8 GB, about an hour, needs root)"
	@echo "make bench-overload compares their throughput when the sessions exceed the store (8 GB, 25 minutes)"
	@echo "make bench-faults  compares their answers under faults, in parts of 45 minutes (8 GB, needs root)"
	@echo "make bench-hosts   shows whether a new gateway finds the host that stores a session (needs root)"
	@echo "CONTRIBUTING.md lists the targets that run one suite."

# Setup

.PHONY: setup python-environment dist-environment
setup:
	@scripts/setup.sh

python-environment: setup
	@scripts/setup.sh python
	@scripts/venv.sh "$(PYTHON_DIR)" python/tests/requirements.txt

dist-environment:
	@scripts/setup.sh python dist $(if $(filter-out $(shell uname -m),$(ARCH)),emulator)
	@scripts/venv.sh "$(DIST_DIR)" deploy/dist/requirements.txt

# Programs and packages

.PHONY: release-programs build release-python-package bench-python bench-ends bench-first-token bench-gateway kernel wheel dist gpu-bundle
# The packages of a release, and the fake GPU driver.
release-programs: setup
	cargo build --release $(CARGO_FLAGS) -p hearth -p hearth-python -p hearth-fake-cuda

# Cargo unifies features within one command. The simulations need virtual time and planted bugs, so they get their own.
build: release-programs
	cargo build --release $(CARGO_FLAGS) -p hearth-chaos -p hearth-bench --features scale,sim \
		--bin hearth-chaos --bin hearth-chaos-cluster --bin hearth-bench-scale --bin hearth-bench-pool
	@echo 'To use the programs, run: export PATH="$(RELEASE_DIR):$$PATH"'

# Writes the Python package with the optimised native module, for the benchmarks.
release-python-package: release-programs
	rm -rf "$(RELEASE_DIR)/python"
	mkdir "$(RELEASE_DIR)/python"
	cp -r python/hearth "$(RELEASE_DIR)/python"
	cp "$(RELEASE_DIR)/lib_hearth.so" "$(RELEASE_DIR)/python/hearth/_hearth.abi3.so"

# Compares transfers from Rust and Python with their limits and with Mooncake, which needs an environment of 8 GB.
bench-python: release-python-package peers-environment
	@scripts/setup.sh mooncake
	HEARTHD="$(RELEASE_DIR)/hearthd" MOONCAKE="$(PEERS_DIR)/venv/bin/python" PYTHONPATH="$(call python_path,$(RELEASE_DIR))" \
		"$(PYTHON_DIR)/venv/bin/python" -B bench/python/move_blocks.py $(FLAGS)

# Counts the bytes of the stored ends of prompts on the sessions in TRACE.
bench-ends: vllm-environment
	$(PYTHON_TEST_ENV) "$(VLLM_DIR)/venv/bin/python" -B -P bench/python/prompt_ends.py "$(TRACE)"

# Compares the TTFT of hits on a real vLLM. PACKAGES are directories with other versions of the package `hearth`.
bench-first-token: vllm-environment
	$(PYTHON_TEST_ENV):tests/engines/vllm:bench/agents $(KEEP_BYTECODE) \
		"$(VLLM_DIR)/venv/bin/python" -P bench/python/first_token.py $(PACKAGES)

# Measures the time that the gateway adds, with the tokenizer of SmolLM2 and the chat template of the gateway's tests.
# The client is from the dev profile, because its own time is subtracted.
GATEWAY_MODEL_DIR := $(CACHE_DIR)/gateway-model
bench-gateway: release-programs python-package
	@scripts/setup.sh guides
	for file in tokenizer.json tokenizer_config.json; do \
		curl --silent --show-error --fail --location --create-dirs --output "$(GATEWAY_MODEL_DIR)/$$file" \
			"https://huggingface.co/HuggingFaceTB/SmolLM2-135M-Instruct/resolve/main/$$file" || exit 1; \
	done
	cp tests/gateway/scripted/chat_template.jinja "$(GATEWAY_MODEL_DIR)"
	"$(DEBUG_DIR)/examples/latency" "$(RELEASE_DIR)/hearth-gateway" "$(GATEWAY_MODEL_DIR)"

# Compiles the GPU kernel. The result is committed, so that neither a build nor a user needs CUDA's compiler.
kernel: python-environment
	ptx="$$("$(PYTHON_DIR)/venv/bin/python" scripts/compile_kernel.py)" && echo "$$ptx" >fabric/src/drivers/cuda/move_block.ptx

# The client alone is built with other features than together with the server. A separate target folder avoids rebuilds.
wheel: python-environment
	rm -rf "$(PYTHON_DIR)/wheel"
	CARGO_TARGET_DIR="$(PYTHON_DIR)/target" "$(PYTHON_DIR)/venv/bin/maturin" build --quiet --release $(CARGO_FLAGS) \
		--manifest-path python/Cargo.toml --out "$(PYTHON_DIR)/wheel"
	@ls "$(PYTHON_DIR)"/wheel/hearth_kv-*.whl

# ARCH=aarch64 or ARCH=x86_64 builds for another architecture than that of this host.
dist: dist-environment
	rm -rf dist
	export PATH="$(DIST_DIR)/venv/bin:$$PATH" && binaries="$$(JOBS=$(JOBS) deploy/dist/compile.sh $(ARCH))" && \
		deploy/dist/package.py "$$binaries" dist

# Packs what `run.sh` in the archive needs on a machine with a GPU, without network, Rust or vLLM.
gpu-bundle: dist-environment
	PATH="$(DIST_DIR)/venv/bin:$$PATH" JOBS=$(JOBS) scripts/gpu_bundle.sh $(ARCH) "$(or $(BUNDLE),hearth-gpu.tar.xz)"

# The demonstration and the Rust tests

.PHONY: demo test-build test test-faults test-gray test-repeat docs
# TRACE=FILE replays a trace. DEMO_FLAGS=--help lists the other options.
# With an example among the targets, Cargo selects the features of the tests, so `make test` reuses every crate.
demo: setup
	@echo "demo: compiling Hearth. The first time, this takes four to six minutes on two cores; JOBS=N uses N cores."
	cargo build $(CARGO_FLAGS) --no-default-features --bin hearthd --bin hearth-bench --example put_and_get
	"$(DEBUG_DIR)/hearth-bench" demo $(if $(TRACE),--trace "$(TRACE)") $(DEMO_FLAGS)

# Compiles the tests and all programs.
test-build: setup
	cargo build $(CARGO_FLAGS) --lib --bins --examples --tests

# Most tests with processes wait for timeouts and elections, so more tests than cores run at once.
test: export RUST_TEST_THREADS ?= $(shell expr $$(nproc) + 4)
test: setup
	$(CARGO_TEST) --tests
	cargo test $(CARGO_FLAGS) --doc

# Runs the tests with real processes that take over a minute. The skipped ones are measurements and a helper.
# The programs run one after the other, because the clusters in `faults` have the default timeouts and need the whole machine.
test-faults: export TEST_PROGRAMS := 1
test-faults: setup
	$(CARGO_TEST) --test faults --test end_to_end --test gateway -- --ignored \
		--skip router:: --skip hit_rates:: --skip gray::measure --skip serves_as_engine $(TEST_FLAGS)

# Measures the outage for each role and each way in which a host fails in part. It needs root.
# The nodes are optimised, because several clusters with the default timeouts run concurrently.
test-gray: setup
	cargo build $(CARGO_FLAGS) --profile sim --no-default-features --bin hearthd
	HEARTH_TEST_HEARTHD="$(DEBUG_DIR)/../sim/hearthd" $(CARGO_TEST) --test faults -- --ignored --nocapture gray::measure $(TEST_FLAGS)

# Runs the end-to-end tests RUNS times, and lists all failures. SLOW is a condition of scripts/slow.sh, and TEST_FLAGS are
# arguments of the test program, such as the name of a test.
test-repeat: test-build
	scripts/repeat.sh $(or $(RUNS),20) $(if $(SLOW),scripts/slow.sh $(SLOW)) \
		cargo test $(CARGO_FLAGS) --test end_to_end -- $(TEST_FLAGS)

# Tests compare the pages of docs/reference with the code. With this variable they write the pages.
docs: setup
	HEARTH_WRITE_DOCS=1 $(CARGO_TEST) --tests reference_tests::

# Simulations

# SEED=n starts the sweeps at another seed. TEST_FLAGS=--nocapture prints the seed that finds each planted bug.
SWEEP := HEARTH_SWEEP_FROM=$(or $(SEED),0) $(CARGO_TEST)
# All sweeps select the same packages, so that they share their dependencies.
SIM_FLAGS := --profile sim -p hearth-chaos -p hearth-pool -p hearth-router -p hearth-store --features hearth-router/shuttle

.PHONY: sim sim-store sim-pool sim-cluster sim-router sim-directory sim-eviction sim-fabric
sim: sim-store sim-pool sim-cluster sim-router sim-directory sim-eviction sim-fabric

sim-store sim-pool sim-cluster: sim-%: setup
	$(SWEEP) $(SIM_FLAGS) --test $*_simulation --test $*_planted_bugs -- --include-ignored $(TEST_FLAGS)

sim-router: setup
	$(SWEEP) $(SIM_FLAGS) --test interleavings --test router_planted_bugs -- $(TEST_FLAGS)

# These take less time than their optimisation would, so they use the build of `make test`.
sim-directory: setup
	$(SWEEP) --tests -- state::tests::properties block_table:: $(TEST_FLAGS)

sim-eviction: setup
	$(SWEEP) --tests -- eviction::tests $(TEST_FLAGS)

sim-fabric: setup
	$(SWEEP) --tests -- --include-ignored session::network_tests every_missing_wait_is_found $(TEST_FLAGS)

# Lint

# Warnings are errors only with this compiler version, because newer ones have new warnings.
CLIPPY_FLAGS = $(if $(findstring cargo 1.95.,$(shell PATH="$(PATH)" cargo --version 2>/dev/null)),-- -D warnings)

.PHONY: lint lint-rust lint-python lint-dependencies
lint: lint-rust lint-python lint-dependencies

# Cargo locks its target folder. With a folder of their own, the linters can run beside a build or the tests.
LINT_FLAGS := $(CARGO_FLAGS) --target-dir "$(CARGO_TARGET_DIR)/lint"

# Linters link nothing, so they need no RocksDB (see .cargo/config.toml).
lint-rust: export ROCKSDB_LIB_DIR := /not-linked
lint-rust:
	@scripts/setup.sh lint
	python3 -m doctest scripts/import_cycles.py
	python3 scripts/style.py
	scripts/product_features.sh
	tests/release/record/check_unchanged.sh
	cargo fmt --all --check
	cargo clippy $(LINT_FLAGS) --all-targets --features hearth-chaos/scale $(CLIPPY_FLAGS)
	cargo clippy $(LINT_FLAGS) --features hearth-router/shuttle --test interleavings --test '*_planted_bugs' $(CLIPPY_FLAGS)
	RUSTDOCFLAGS="-D warnings" cargo doc $(LINT_FLAGS) --workspace --no-deps --exclude hearth-python
	for crate in proto store; do \
		cargo check $(CARGO_FLAGS) --manifest-path $$crate/fuzz/Cargo.toml --target-dir "$(CARGO_TARGET_DIR)/fuzz" || exit 1; \
	done

lint-python: python-environment
	"$(PYTHON_DIR)/venv/bin/ruff" check --no-cache
	"$(PYTHON_DIR)/venv/bin/ruff" format --no-cache --check
	cd python && "$(PYTHON_DIR)/venv/bin/mypy" --cache-dir "$(PYTHON_DIR)/mypy"
	cd python && "$(PYTHON_DIR)/venv/bin/mypy" --cache-dir "$(PYTHON_DIR)/mypy" mount/sitecustomize.py

lint-dependencies: setup
	scripts/cargo_deny.sh "$(CACHE_DIR)/cargo-deny" --locked check bans licenses sources

# Checks

# The parts of `make check-all` that follow `make check`. Each can run alone, on a machine of its own.
# check-dist is the last one, so that dist/ ends with the artifacts for this machine.
CHECK_PARTS := check-vllm-kinds check-vllm-recipes check-vllm-sharing check-vllm check-sglang check-neighbours check-agents check-guides check-quickstart check-benchmarks check-lab check-deploy check-arm64 check-dist

.PHONY: check check-all $(CHECK_PARTS)
check:
	.ci/run

# Runs a suite for .ci/run, and leaves a file if it passes.
passed-%: %
	@touch "$(PASSED_DIR)/$@"

check-all:
	$(MAKE) --keep-going check $(CHECK_PARTS)

check-vllm-kinds: test-vllm-kinds test-gpu-host
check-vllm-recipes: test-vllm-recipes test-vllm-newest-server
check-vllm-sharing: test-vllm-sharing
check-vllm: test-vllm-adapter test-vllm
check-sglang: test-sglang-server test-sglang-oldest test-sglang-oldest-server
check-neighbours: test-indexers test-dynamo test-vllm-of-dynamo
check-agents: test-agents
check-guides: test-guides
check-quickstart: test-quickstart
check-benchmarks: test-benchmark-commands test-bench-faults
check-lab: test-lab test-lab-nvme test-lab-image
check-deploy: test-deploy test-kubernetes
check-dist: dist
	$(MAKE) test-dist test-gpu-bundle
check-arm64: test-arm64
	$(MAKE) dist ARCH=aarch64
	$(MAKE) test-dist ARCH=aarch64

include tests/suites.mk
include bench/agents/targets.mk
