# Hearth: `make demo` starts a cluster and runs a workload, `make test` runs the tests.
# Both first install missing packages with the system's package manager.

export CARGO_TARGET_DIR ?= $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/hearth/target
export PATH := $(HOME)/.cargo/bin:$(PATH)

JOBS ?= 2
# Tests and the demo use cargo's dev profile, which compiles fast; `make build` uses the release profile (see Cargo.toml).
CARGO_FLAGS := --locked -j$(JOBS)
DEBUG_DIR := $(CARGO_TARGET_DIR)/debug
# Warnings are errors only with this compiler version, because newer ones have new warnings.
CLIPPY_FLAGS = $(if $(findstring cargo 1.95.,$(shell PATH="$(PATH)" cargo --version 2>/dev/null)),-- -D warnings)
DEMO_FLAGS ?=

# Tests that run only by name: planted bugs, and the router's tests with the thread scheduler shuttle, which replaces
# the synchronisation primitives.
SHUTTLE_TESTS := --workspace --features hearth-router/shuttle --test interleavings --test planted_bugs

# Folders outside the clone for the Python environments of indexers and engines.
INDEXERS_DIR := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/hearth/engines
INDEXER_FLAGS ?=
VLLM_DIR := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/hearth/vllm
SGLANG_DIR := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/hearth/sglang

# Folder for the wheel, and for the tools that build, check and test the Python package.
PYTHON_DIR := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/hearth/python
PYTEST_FLAGS ?=
LMCACHE_DIR := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/hearth/lmcache

# Tests import the package from this folder, with the native module of the dev profile. PYTHONPATH precedes the packages
# of an environment, so a wheel that is installed there has no effect.
PACKAGE_DIR := $(DEBUG_DIR)/python
PYTHON_TEST_ENV := HEARTHD="$(DEBUG_DIR)/hearthd" PYTHONPATH="$(PACKAGE_DIR)"

# Folder for cargo-deny.
DENY_DIR := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/hearth/cargo-deny

# Folder for the programs of agents.
AGENTS_DIR := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/hearth/agents

# Folders for the stores and routers that Hearth is compared with, and for the load generator of AgentX.
PEERS_DIR := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/hearth/peers
AIPERF_DIR := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/hearth/aiperf

# Folders for the tools that build the artifacts, and for those that test them with the chart, the alerts and the console.
DIST_DIR := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/hearth/dist
DEPLOY_DIR := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/hearth/deploy

# Folder for Kubernetes, and for the images and logs of its last run.
KUBERNETES_DIR := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/hearth/kubernetes

# Folder for the kernel of the emulated machine (tests/lab/README.md).
LAB_DIR := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/hearth/lab

.PHONY: help docs setup setup-python setup-python-dev setup-vllm build wheel dist test-dist test-deploy test-kubernetes deploy-environment demo lint test test-repeat test-python test-engines test-indexers vllm-environment test-vllm test-sglang test-lmcache test-releases test-agents agents gateway gpu-bundle test-gpu test-gpu-python test-lab test-lab-nvme test-lab-changed ci-full fuzz planted-bugs miri
.PHONY: bench-agents agentx peers-environment dist-environment dev-build python-package python-environment lint-rust lint-python lint-dependencies test-adapters test-soak test-vllm-adapter test-vllm-restart test-gpu-host gpu-host-figures test-vllm-changed test-lmcache-adapter lmcache-environment test-lab-rdma-changed test-lab-nvme-changed

help:
	@sed -n 's/^# \{0,1\}//p;/^$$/q' Makefile
	@echo "make demo    runs an agent workload on three nodes and verifies every byte (TRACE=path replays a trace file)"
	@echo "make test    runs all Rust tests"
	@echo "make test-repeat  runs the end-to-end tests RUNS=20 times and lists all failures (SLOW=disk: with a slow disk)"
	@echo "make lint    formatting, wording, links in documents, clippy, ruff, mypy and cargo-deny (needs PyPI)"
	@echo "make docs    writes the generated pages of docs/reference"
	@echo "make ci-full runs all tests for a machine without a GPU, which takes hours"
	@echo "make test-python  tests the Python package with real nodes (needs PyPI)"
	@echo "make test-adapters  tests the adapters for vLLM, SGLang and LMCache without a model (needs PyPI, 7 GB)"
	@echo "make test-vllm-restart  restarts a real vLLM, which loads its prompt (needs PyPI, 6 GB)"
	@echo "make test-gpu-host  runs vLLM's scheduler and the connector on a model of eight GPUs (needs PyPI, 6 GB)"
	@echo "make agents  shows agents on two real engines with and without Hearth, and kills an engine (needs PyPI, 8 GB)"
	@echo "make bench-agents  compares Hearth with LMCache and Mooncake on real engines (needs PyPI, 8 GB, 40 minutes)"
	@echo "make agentx  replays AgentX with aiperf against the gateway, scaled down (needs PyPI, 8 GB)"
	@echo "make test-engines  tests with Dynamo's indexer, vLLM, SGLang and LMCache (needs PyPI, 7 GB)"
	@echo "make test-releases  tests the last releases of vLLM, SGLang and LMCache (needs PyPI, 10 GB, an hour)"
	@echo "make gpu-bundle  packs the tests and benchmarks for a machine with a GPU, without network or Rust"
	@echo "make test-gpu  tests transfers to and from a GPU, also from Python (needs a CUDA driver, no toolkit)"
	@echo "make test-lab  tests RDMA with network faults in an emulated machine (needs root and Debian)"
	@echo "make test-lab-nvme  tests the store's device drivers on NVMe controllers in the same machine"
	@echo "make planted-bugs  checks that the simulations find every planted bug"
	@echo "make fuzz    fuzzes the decoders of frames and disk formats (needs a nightly compiler and cargo-fuzz)"
	@echo "make miri    checks the router's unsafe code and memory orders (needs a nightly compiler with miri)"
	@echo "make dist    builds the wheel, the Debian package, the tarball and the image in dist/ (needs PyPI and Debian)"
	@echo "make test-deploy  tests packaging, chart, alerts, traces and console with real programs (needs PyPI and Debian)"
	@echo "make test-kubernetes  tests the chart on a real Kubernetes (needs root, Debian, PyPI and micromamba)"
	@echo "make build   builds the binaries hearthd, hearth and hearth-bench"
	@echo "make gateway builds the binary hearth-gateway, for agents"
	@echo "make wheel   builds the Python package hearth-kv, to install for an engine"

setup:
	@scripts/setup.sh
	@JOBS=$(JOBS) scripts/rocksdb.sh

# Packages for Python environments.
setup-python:
	@scripts/setup.sh python

setup-vllm:
	@scripts/setup.sh python vllm

setup-python-dev:
	@scripts/setup.sh python python-dev

# Selects packages, because the rest of the workspace enables planted bugs and the simulations.
build: setup
	cargo build --release $(CARGO_FLAGS) -p hearth-server -p hearth-cli -p hearth-bench
	@echo "hearthd, hearth and hearth-bench are in $(CARGO_TARGET_DIR)/release"

# Apart from the others, because its dependencies change their features.
gateway: setup
	cargo build --release $(CARGO_FLAGS) -p hearth-gateway

python-environment: setup-python
	@scripts/venv.sh "$(PYTHON_DIR)" client/python/tests/requirements.txt

# The client alone is built with other features than together with the server. A separate target folder avoids rebuilds.
wheel: python-environment
	rm -rf "$(PYTHON_DIR)/wheel"
	CARGO_TARGET_DIR="$(PYTHON_DIR)/target" "$(PYTHON_DIR)/venv/bin/maturin" build --quiet --release $(CARGO_FLAGS) \
		--manifest-path client/python/Cargo.toml --out "$(PYTHON_DIR)/wheel"
	@ls "$(PYTHON_DIR)"/wheel/hearth_kv-*.whl

# Builds the programs and libraries for the tests in Python. With the examples, crates have the features of `make test`.
dev-build: setup
	cargo build $(CARGO_FLAGS) --workspace --lib --bins --examples

python-package: dev-build
	rm -rf "$(PACKAGE_DIR)"
	cp -r client/python/python "$(PACKAGE_DIR)"
	cp "$(DEBUG_DIR)/lib_hearth.so" "$(PACKAGE_DIR)/hearth/_hearth.abi3.so"

dist-environment:
	@scripts/setup.sh python dist
	@scripts/venv.sh "$(DIST_DIR)" deploy/dist/requirements.txt

dist: dist-environment
	rm -rf dist
	export PATH="$(DIST_DIR)/venv/bin:$$PATH" && binaries="$$(JOBS=$(JOBS) deploy/dist/compile.sh "$$(uname -m)")" && \
		deploy/dist/package.py "$$binaries" dist

# Installs the tools for tests/deploy.
deploy-environment: python-package
	@scripts/setup.sh python dist deploy
	tests/deploy/install.sh "$(DEPLOY_DIR)"

# A plugin of the package cloudcoil would create clusters with kind.
DEPLOY_TESTS = cd tests/deploy && PATH="$(DEPLOY_DIR)/venv/bin:$(DEPLOY_DIR)/conda/bin:$$PATH" BINARIES="$(DEBUG_DIR)" \
	$(PYTHON_TEST_ENV) PYTHONDONTWRITEBYTECODE=1 \
	PYTEST_DISABLE_PLUGIN_AUTOLOAD=1 python -m pytest $(PYTEST_FLAGS)

test-deploy: deploy-environment
	$(DEPLOY_TESTS)

# Tests the chart and the image on a real Kubernetes. Needs root.
test-kubernetes: python-package
	@scripts/setup.sh python dist
	tests/kubernetes/install.sh "$(KUBERNETES_DIR)"
	tests/kubernetes/run.sh "$(KUBERNETES_DIR)" "$(DEBUG_DIR)" python -m pytest $(PYTEST_FLAGS)

# Tests the artifacts of `make dist`.
test-dist: deploy-environment
	export DIST="$(CURDIR)/dist" && $(DEPLOY_TESTS) test_artifacts.py

demo: setup
	cargo build $(CARGO_FLAGS) --workspace --bin hearthd --bin hearth-bench
	"$(DEBUG_DIR)/hearth-bench" demo $(if $(TRACE),--trace "$(TRACE)") $(DEMO_FLAGS)

lint: lint-rust lint-python lint-dependencies

lint-python: python-environment
	"$(PYTHON_DIR)/venv/bin/ruff" check --no-cache
	cd client/python && "$(PYTHON_DIR)/venv/bin/mypy" --cache-dir "$(PYTHON_DIR)/mypy"

lint-dependencies: setup
	scripts/cargo_deny.sh "$(DENY_DIR)" --locked check bans licenses sources

lint-rust: setup
	python3 -m doctest scripts/import_cycles.py
	python3 scripts/style.py --check
	scripts/product_features.sh
	cargo fmt --all --check
	cargo clippy $(CARGO_FLAGS) --workspace --all-targets $(CLIPPY_FLAGS)
	cargo clippy $(CARGO_FLAGS) $(SHUTTLE_TESTS) $(CLIPPY_FLAGS)
	RUSTDOCFLAGS="-D warnings" cargo doc $(CARGO_FLAGS) --workspace --no-deps --exclude hearth-python
	for crate in proto store; do \
		cargo check --locked -j$(JOBS) --manifest-path $$crate/fuzz/Cargo.toml --target-dir "$(CARGO_TARGET_DIR)/fuzz" || exit 1; \
	done

# Tests compare the pages of docs/reference with the code. With this variable they write the pages.
docs: setup
	HEARTH_WRITE_DOCS=1 cargo test $(CARGO_FLAGS) --workspace --lib --bins reference_tests::

# Needs a nightly compiler and cargo-fuzz; FUZZ_SECONDS=n is the duration of each target.
fuzz:
	for target in proto/header proto/body store/footer store/superblock store/entry store/decode; do \
		( cd $${target%/*} && cargo +nightly fuzz run --target-dir "$(CARGO_TARGET_DIR)/fuzz-nightly" $${target#*/} \
			-- -max_total_time=$(or $(FUZZ_SECONDS),60) ) || exit 1; \
	done

# Needs a nightly compiler with miri, and takes some minutes. MIRI_TESTS selects other tests. crossbeam-epoch tags
# pointers, which stacked borrows do not allow, and never frees its global collector.
miri:
	MIRIFLAGS="-Zmiri-disable-stacked-borrows -Zmiri-permissive-provenance -Zmiri-ignore-leaks -Zmiri-disable-isolation" \
		cargo +nightly miri test --locked -j$(JOBS) -p hearth-router --lib -- \
		$(or $(MIRI_TESTS),epoch:: index::run_filter index::copy index::runs index::tests::readers catalog::tests::threads)

# The first command compiles the tests together with the binaries that they start. A failed test does not keep the
# others from running.
test: setup
	cargo build $(CARGO_FLAGS) --workspace --lib --bins --tests
	status=0; \
		cargo test $(CARGO_FLAGS) --no-fail-fast --workspace || status=1; \
		cargo test $(CARGO_FLAGS) --no-fail-fast $(SHUTTLE_TESTS) || status=1; \
		exit $$status

# Runs the end-to-end tests RUNS times, and lists all failures. SLOW is a condition of scripts/slow.sh, and TEST_FLAGS are
# arguments of the test program, such as the name of a test.
test-repeat: setup
	cargo build $(CARGO_FLAGS) --workspace --lib --bins --tests
	scripts/repeat.sh $(or $(RUNS),20) $(if $(SLOW),scripts/slow.sh $(SLOW)) \
		cargo test $(CARGO_FLAGS) --workspace --test end_to_end -- $(TEST_FLAGS)

PYTHON_TESTS = cd client/python && $(PYTHON_TEST_ENV) PYTHONDONTWRITEBYTECODE=1 "$(PYTHON_DIR)/venv/bin/python" -m pytest

# PYTEST_FLAGS="-k asyncio" selects tests.
test-python: python-package python-environment
	export HEARTH_CUDA="$(DEBUG_DIR)/libhearth_fake_cuda.so" && $(PYTHON_TESTS) $(PYTEST_FLAGS)

test-engines: test-indexers test-vllm test-sglang test-lmcache

# The tests of the adapters that need the engines' classes and real nodes, but no running model.
test-adapters: test-vllm-adapter test-sglang test-lmcache-adapter

# INDEXER_FLAGS="--seed N --workloads N --chains N" changes the workloads.
test-indexers: setup setup-python
	tests/engines/install.sh "$(INDEXERS_DIR)"
	cargo build $(CARGO_FLAGS) --workspace --bin hearthd
	cd tests/engines && PYTHONDONTWRITEBYTECODE=1 "$(INDEXERS_DIR)/venv/bin/python" -m indexers \
		--hearthd "$(DEBUG_DIR)/hearthd" --vllm "$(INDEXERS_DIR)/vllm_kv_events.py" $(INDEXER_FLAGS)

vllm-environment: python-package setup-vllm
	tests/engines/vllm/install.sh "$(VLLM_DIR)"

VLLM_TESTS = cd tests/engines/vllm && $(PYTHON_TEST_ENV) \
	env -u PYTHONDONTWRITEBYTECODE PYTHONPYCACHEPREFIX="$(VLLM_DIR)/pycache" "$(VLLM_DIR)/venv/bin/python" -m pytest

# vLLM computes on the CPU. PYTEST_FLAGS="-k tier" selects tests.
test-vllm: vllm-environment
	$(VLLM_TESTS) $(PYTEST_FLAGS)

# Runs an engine of each kind of attention for an hour, while the nodes stall and requests are aborted.
test-soak: vllm-environment
	export SOAK_SECONDS=$(or $(SOAK_SECONDS),3600) && $(VLLM_TESTS) test_faults.py -k soak -s -o faulthandler_timeout=0

test-vllm-adapter: vllm-environment
	$(VLLM_TESTS) without_engine $(PYTEST_FLAGS)

test-vllm-restart: vllm-environment
	$(VLLM_TESTS) "test_kinds.py::test_a_restarted_engine_loads_its_prompt[attention to all tokens]"

# Runs the connector on a model of a host with eight GPUs (docs/internals/gpu-host-model.md).
test-gpu-host: vllm-environment
	$(VLLM_TESTS) gpu_host $(PYTEST_FLAGS)

# Prints the figures of that model. MODEL_FLAGS="--model Llama-70B decode" selects some.
gpu-host-figures: vllm-environment
	cd tests/engines/vllm && $(PYTHON_TEST_ENV):../../../client/python/tests "$(VLLM_DIR)/venv/bin/python" -m gpu_host $(MODEL_FLAGS)

# Restarts vLLM and runs that model if the adapter, the client, the protocol or the engine's flags have changed since the
# tests last passed here.
# With the variable MAKE in a call of if_changed.sh, `make --dry-run` would run the script and record a pass.
test-vllm-changed:
	scripts/if_changed.sh "$(VLLM_DIR)/passed-restart" client fabric proto cli/src/commands/engine.rs tests/engines/vllm \
		-- make test-vllm-restart test-gpu-host

# Tests SGLang's cache and its controller without a GPU or a model. SGLang compiles a module for this in the first run.
test-sglang: setup-python-dev vllm-environment
	tests/engines/sglang/install.sh "$(SGLANG_DIR)" "$(VLLM_DIR)"
	cd tests/engines/sglang && $(PYTHON_TEST_ENV) CUDA_VISIBLE_DEVICES= HF_HUB_OFFLINE=1 \
		PATH="$(VLLM_DIR)/venv/bin:$$PATH" TORCH_EXTENSIONS_DIR="$(SGLANG_DIR)/extensions" \
		env -u PYTHONDONTWRITEBYTECODE PYTHONPYCACHEPREFIX="$(SGLANG_DIR)/pycache" \
		"$(SGLANG_DIR)/venv/bin/python" -m pytest $(PYTEST_FLAGS)

lmcache-environment: vllm-environment
	tests/engines/lmcache/install.sh "$(LMCACHE_DIR)" "$(VLLM_DIR)"

LMCACHE_TESTS = cd tests/engines/lmcache && $(PYTHON_TEST_ENV) CUDA_VISIBLE_DEVICES= HF_HUB_OFFLINE=1 \
	LMCACHE_TRACK_USAGE=false env -u PYTHONDONTWRITEBYTECODE PYTHONPYCACHEPREFIX="$(LMCACHE_DIR)/pycache" \
	"$(LMCACHE_DIR)/venv/bin/python" -m pytest

# Tests LMCache's servers and the adapter for them on the CPU.
test-lmcache: lmcache-environment
	$(LMCACHE_TESTS) $(PYTEST_FLAGS)

test-lmcache-adapter: lmcache-environment
	$(LMCACHE_TESTS) test_adapters.py $(PYTEST_FLAGS)

# Tests the last releases of the engines, with the environments of the targets above, and writes the page about them.
test-releases: test-vllm test-sglang test-lmcache
	for engine in vllm sglang lmcache; do \
		$(PYTHON_TEST_ENV) CUDA_VISIBLE_DEVICES= HF_HUB_OFFLINE=1 LMCACHE_TRACK_USAGE=false \
			PATH="$(VLLM_DIR)/venv/bin:$$PATH" TORCH_EXTENSIONS_DIR="$(SGLANG_DIR)/extensions" \
			"$(dir $(VLLM_DIR))$$engine/venv/bin/python" tests/engines/releases.py $$engine || exit 1; \
	done

# Compares the gateway's answers with vLLM's, and tests it with client libraries, Claude Code, Codex and real nodes.
test-agents: setup-python-dev vllm-environment
	tests/agents/setup/install.sh "$(AGENTS_DIR)"
	tests/engines/sglang/install.sh "$(SGLANG_DIR)" "$(VLLM_DIR)"
	cd tests/agents && $(PYTHON_TEST_ENV) BINARIES="$(DEBUG_DIR)" AGENTS_DIR="$(AGENTS_DIR)" VLLM_DIR="$(VLLM_DIR)" \
		SGLANG_DIR="$(SGLANG_DIR)" env -u PYTHONDONTWRITEBYTECODE PYTHONPYCACHEPREFIX="$(VLLM_DIR)/pycache" \
		"$(AGENTS_DIR)/venv/bin/python" -m pytest $(PYTEST_FLAGS)

# The demonstration and the benchmarks of bench/agents. FLAGS=--help lists the options of each.
HEARTH_AGENTS = PATH="$(DEBUG_DIR):$(VLLM_DIR)/venv/bin:$(AIPERF_DIR)/venv/bin:$$PATH" \
	PYTHONPATH="$(PACKAGE_DIR):$(CURDIR)/bench/agents" \
	env -u PYTHONDONTWRITEBYTECODE PYTHONPYCACHEPREFIX="$(VLLM_DIR)/pycache" "$(PEERS_DIR)/venv/bin/python" -m hearth_agents

peers-environment: vllm-environment
	tests/engines/lmcache/install.sh "$(PEERS_DIR)" "$(VLLM_DIR)" bench/agents/requirements.txt

agents: peers-environment
	$(HEARTH_AGENTS) demo $(FLAGS)

# The peers are optimised programs, so this target optimises the crates that the dev profile does not.
bench-agents: CARGO_FLAGS += $(foreach crate,server server-common router-service client gateway,\
	--config profile.dev.package.hearth-$(crate).opt-level=2 --config profile.dev.package.hearth-$(crate).debug=false)
bench-agents: peers-environment
	@scripts/setup.sh mooncake
	$(HEARTH_AGENTS) compare $(FLAGS)

agentx: peers-environment
	scripts/venv.sh "$(AIPERF_DIR)" bench/agents/aiperf.txt
	$(HEARTH_AGENTS) agentx $(FLAGS)

# Packs what `run.sh` in the archive needs on a machine with a GPU, without network, Rust or vLLM.
gpu-bundle: dist-environment
	PATH="$(DIST_DIR)/venv/bin:$$PATH" JOBS=$(JOBS) scripts/gpu_bundle.sh "$(or $(BUNDLE),hearth-gpu.tar.xz)"

# Needs a GPU and its driver, but no CUDA toolkit. To run only the binary: `gpu-* --ignored device::`.
test-gpu: setup
	cargo test $(CARGO_FLAGS) --workspace --test gpu -- --ignored --nocapture device::
	$(MAKE) test-gpu-python

# Tests transfers to and from a GPU from Python. Tensors are tested if the environment has torch.
test-gpu-python: python-package python-environment
	export HEARTH_CUDA=libcuda.so.1 && $(PYTHON_TESTS) tests/test_gpu.py $(PYTEST_FLAGS)

# Needs root and Debian, and Debian's mirrors for the first run. FILTER=name selects tests.
test-lab: setup
	tests/lab/run.sh "$(LAB_DIR)" rdma $(CARGO_FLAGS)

# Runs the store's tests in the same machine.
test-lab-nvme: setup
	tests/lab/run.sh "$(LAB_DIR)" nvme $(CARGO_FLAGS)

# Runs the lab tests whose sources have changed since they last passed on this machine.
test-lab-changed: test-lab-rdma-changed test-lab-nvme-changed

test-lab-rdma-changed:
	scripts/if_changed.sh "$(LAB_DIR)/passed-rdma" fabric proto/src crypto/tls tests/lab -- make test-lab FILTER=

test-lab-nvme-changed:
	scripts/if_changed.sh "$(LAB_DIR)/passed-nvme" store/src/nvme/device store/src/arena tests/lab -- make test-lab-nvme FILTER=

# Runs all tests for a machine without a GPU, and the release build. Takes hours and downloads 8 GB of packages.
ci-full: lint test build wheel
	$(MAKE) demo test-lab test-lab-nvme test-python test-engines test-agents test-deploy test-kubernetes dist test-dist

# Checks that every planted bug is found. TEST_FLAGS=--nocapture prints the seeds that find them.
planted-bugs: setup
	cargo test $(CARGO_FLAGS) $(SHUTTLE_TESTS) -- $(TEST_FLAGS)
