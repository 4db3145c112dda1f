# The test suites beyond `make test`. `make test SUITE=NAME` runs the target test-NAME.
# PYTEST_FLAGS="-k name" selects tests of a suite in Python, and TEST_FLAGS=name those of one in Rust.

include scripts/environments.mk

.PHONY: test-list test-all test-faults test-gray test-repeat test-python
test-list:
	@sed -n 's/^\(test-[a-z0-9 -]*\):.*/\1/p' tests/suites.mk | tr ' ' '\n' | sed 's/^test-//' | sort -u

# The suites that `make check` leaves out, which take hours. The artifacts for this machine are built last, so they stay in dist/.
LONG_SUITES := vllm-kinds gpu-host vllm-recipes vllm-newest-server vllm-sharing vllm-adapter vllm sglang-server sglang-oldest \
	sglang-oldest-server indexers dynamo vllm-of-dynamo agents guides quickstart benchmark-commands bench-faults lab lab-nvme \
	lab-image deploy kubernetes arm64
test-all:
	$(MAKE) --keep-going test SUITE="$(LONG_SUITES)"
	$(MAKE) dist ARCH=aarch64
	$(MAKE) test SUITE=dist ARCH=aarch64
	$(MAKE) dist
	$(MAKE) test SUITE="dist gpu-bundle"

# Runs a suite for .ci/run, and leaves a file if it passes.
passed-%: test-%
	@touch "$(PASSED_DIR)/$@"

# Real processes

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

# Simulations

# SEED=n starts the sweeps at another seed. TEST_FLAGS=--nocapture prints the seed that finds each planted bug.
SWEEP := HEARTH_SWEEP_FROM=$(or $(SEED),0) $(CARGO_TEST)
# All sweeps select the same packages, so that they share their dependencies.
SIM_FLAGS := --profile sim -p hearth-chaos -p hearth-pool -p hearth-router -p hearth-store --features hearth-router/shuttle

.PHONY: test-sim test-sim-store test-sim-pool test-sim-cluster test-sim-router test-sim-directory test-sim-eviction test-sim-fabric
test-sim: test-sim-store test-sim-pool test-sim-cluster test-sim-router test-sim-directory test-sim-eviction test-sim-fabric

test-sim-store test-sim-pool test-sim-cluster: test-sim-%: setup
	$(SWEEP) $(SIM_FLAGS) --test $*_simulation --test $*_planted_bugs -- --include-ignored $(TEST_FLAGS)

test-sim-router: setup
	$(SWEEP) $(SIM_FLAGS) --test interleavings --test router_planted_bugs -- $(TEST_FLAGS)

# These take less time than their optimisation would, so they use the build of `make test`.
test-sim-directory: setup
	$(SWEEP) --tests -- state::tests::properties block_table:: $(TEST_FLAGS)

test-sim-eviction: setup
	$(SWEEP) --tests -- eviction::tests $(TEST_FLAGS)

test-sim-fabric: setup
	$(SWEEP) --tests -- --include-ignored session::network_tests every_missing_wait_is_found $(TEST_FLAGS)

# The Python package

test-python: python-package python-environment
	export HEARTH_CUDA="$(DEBUG_DIR)/libhearth_fake_cuda.so" && $(PYTHON_TESTS) $(PYTEST_FLAGS)

# The adapters, with the engines' classes and real nodes, but without a running model

VLLM_TESTS = cd tests/engines/vllm && $(PYTHON_TEST_ENV) $(KEEP_BYTECODE) "$(VLLM_DIR)/venv/bin/python" -m pytest
VLLM_NEWEST_TESTS = cd tests/engines/vllm && $(PYTHON_TEST_ENV) $(VLLM_NEWEST_PYTHON) -m pytest
# Dynamo's plugins for pytest concern only its own tests.
DYNAMO_PYTEST = $(PYTHON_TEST_ENV) PYTEST_DISABLE_PLUGIN_AUTOLOAD=1 VLLM_CACHE_ROOT="$(DYNAMO_DIR)/cache" \
	$(KEEP_BYTECODE) "$(DYNAMO_DIR)/venv/bin/python" -m pytest
VLLM_RECIPES_TESTS = cd tests/engines/vllm-recipes && $(PYTHON_TEST_ENV) $(KEEP_BYTECODE) \
	VLLM_CACHE_ROOT="$(VLLM_RECIPES_DIR)/cache" "$(VLLM_RECIPES_DIR)/venv/bin/python" -m pytest
# Runs pytest with the release of SGLang in the directory $(1).
SGLANG_TESTS = $(PYTHON_TEST_ENV) CUDA_VISIBLE_DEVICES= HF_HUB_OFFLINE=1 PATH="$(VLLM_DIR)/venv/bin:$$PATH" \
	TORCH_EXTENSIONS_DIR="$(1)/extensions" $(KEEP_BYTECODE) "$(1)/venv/bin/python" -m pytest

.PHONY: test-adapters test-vllm-adapter test-vllm-newest test-vllm-quick-recipes test-sglang
# The longest suites come first, so that the jobs of a parallel make end together.
test-adapters: test-sglang test-vllm-newest test-vllm-oldest test-vllm-quick-recipes

# test-vllm-newest runs the tests with missing names, which concern later releases.
test-vllm-adapter: vllm-environment
	$(VLLM_TESTS) without_engine --ignore without_engine/test_missing_names.py $(PYTEST_FLAGS)

# The part of test-vllm-adapter that is checked for every change. test-vllm-newest runs the other tests.
.PHONY: test-vllm-oldest
test-vllm-oldest: vllm-environment
	$(VLLM_TESTS) $(addprefix without_engine/,test_gpu_transport.py test_features.py scheduling) $(PYTEST_FLAGS)

# Of the GPU transport, only the plugin depends on the release.
test-vllm-newest: vllm-newest-environment
	$(VLLM_NEWEST_TESTS) without_engine -k "not test_gpu_transport or plugin" $(PYTEST_FLAGS)

# Runs three of the recipes of test-vllm-recipes.
test-vllm-quick-recipes: vllm-recipes-environment
	$(VLLM_RECIPES_TESTS) -m quick $(PYTEST_FLAGS)

# Tests SGLang's cache and its controller. SGLang compiles a module for this in the first run.
test-sglang: sglang-environment
	cd tests/engines/sglang && $(call SGLANG_TESTS,$(SGLANG_DIR)) $(PYTEST_FLAGS)

# The same with the release that Dynamo pins.
.PHONY: test-sglang-oldest
test-sglang-oldest: sglang-oldest-environment
	cd tests/engines/sglang && $(call SGLANG_TESTS,$(SGLANG_OLDEST_DIR)) $(PYTEST_FLAGS)

# Running engines, which compute on the CPU

INDEXERS_DIR := $(CACHE_DIR)/engines
AGENTS_DIR := $(CACHE_DIR)/agents

.PHONY: test-vllm-kinds test-vllm-sharing test-vllm test-soak test-gpu-host test-indexers test-agents
.PHONY: test-vllm-recipes test-vllm-newest-server test-dynamo test-sglang-server
# Restarts an engine with each kind of model.
test-vllm-kinds: vllm-environment
	$(VLLM_TESTS) test_kinds.py $(PYTEST_FLAGS)

# Starts an engine for each of about forty settings.
test-vllm-sharing: vllm-environment
	$(VLLM_TESTS) test_sharing.py $(PYTEST_FLAGS)

# Runs the tests of vLLM that no other target runs.
test-vllm: vllm-environment
	$(VLLM_TESTS) --ignore test_kinds.py --ignore test_sharing.py --ignore without_engine --ignore gpu_host $(PYTEST_FLAGS)

# Runs an engine of each kind of attention for an hour, while the nodes stall and requests are aborted.
test-soak: vllm-environment
	export SOAK_SECONDS=$(or $(SOAK_SECONDS),3600) && $(VLLM_TESTS) test_faults.py -k soak -s -o faulthandler_timeout=0

# Runs the connector on a model of a host with eight GPUs (docs/internals/adapters.md).
test-gpu-host: vllm-newest-environment
	$(VLLM_NEWEST_TESTS) gpu_host $(PYTEST_FLAGS)

# Runs vLLM's CUDA worker on the fake driver with each published recipe (docs/internals/adapters.md).
test-vllm-recipes: vllm-recipes-environment
	$(VLLM_RECIPES_TESTS) $(PYTEST_FLAGS)

# Compares the answers of the newest release's server with and without Hearth.
SERVER_TESTS := over_http/test_turns.py over_http/test_control_calls.py over_http/test_wrong_blocks.py
test-vllm-newest-server: vllm-newest-environment
	$(VLLM_NEWEST_TESTS) $(SERVER_TESTS) $(PYTEST_FLAGS)

# Runs up to four SGLang servers under a shim for the parts that need a GPU (cpu_shim.py). Each takes about 2.5 GiB of memory.
test-sglang-server: sglang-environment
	cd tests/engines/sglang-server && $(call SGLANG_TESTS,$(SGLANG_DIR)) $(PYTEST_FLAGS)

.PHONY: test-sglang-oldest-server
test-sglang-oldest-server: sglang-oldest-environment
	cd tests/engines/sglang-server && $(call SGLANG_TESTS,$(SGLANG_OLDEST_DIR)) $(PYTEST_FLAGS)

# Runs Dynamo's frontend and two of its workers.
test-dynamo: dynamo-environment
	cd tests/engines/dynamo && $(DYNAMO_PYTEST) $(PYTEST_FLAGS)

# Runs the adapter's tests and those of test-vllm-newest-server with the release of vLLM that Dynamo pins.
.PHONY: test-vllm-of-dynamo
test-vllm-of-dynamo: dynamo-environment
	cd tests/engines/vllm && $(DYNAMO_PYTEST) without_engine $(SERVER_TESTS) $(PYTEST_FLAGS)

# Compares the router's answers with Dynamo's. INDEXER_FLAGS="--seed N --workloads N --chains N" changes the workloads.
test-indexers: python-package
	@scripts/setup.sh python
	tests/engines/install.sh "$(INDEXERS_DIR)"
	cd tests/engines && $(PYTHON_TEST_ENV) PYTHONDONTWRITEBYTECODE=1 "$(INDEXERS_DIR)/venv/bin/python" -m indexers \
		--hearthd "$(DEBUG_DIR)/hearthd" --vllm "$(INDEXERS_DIR)/vllm_kv_events.py" $(INDEXER_FLAGS)

# Compares the gateway's answers with vLLM's, and tests it with client libraries, Claude Code, Codex, load generators and real nodes.
test-agents: sglang-environment
	tests/agents/setup/install.sh "$(AGENTS_DIR)"
	tests/agents/setup/install_load_tools.sh "$(CACHE_DIR)/load-tools" "$(VLLM_DIR)"
	scripts/venv.sh "$(AIPERF_DIR)" bench/agents/aiperf.txt
	cd tests/agents && $(PYTHON_TEST_ENV) BINARIES="$(DEBUG_DIR)" AGENTS_DIR="$(AGENTS_DIR)" VLLM_DIR="$(VLLM_DIR)" \
		SGLANG_DIR="$(SGLANG_DIR)" $(KEEP_BYTECODE) "$(AGENTS_DIR)/venv/bin/python" -m pytest $(PYTEST_FLAGS)

.PHONY: test-bench-faults
# Tests that the benchmark of faults finds wrong answers, resumes, and ends on time. Needs root.
test-bench-faults: faults-environment
	cd bench/agents/tests && $(AGENTS_PYTHON) -m pytest $(PYTEST_FLAGS)

# The commands of the guides

OWN_NETWORK := "$(CURDIR)/testkit/own_network.sh"
IN_GUIDES := cd tests/guides && CACHE_DIR="$(CACHE_DIR)"
GUIDE_TESTS = $(IN_GUIDES) $(PYTHON_TEST_ENV) $(KEEP_BYTECODE) $(OWN_NETWORK) "$(PYTHON_DIR)/venv/bin/python" -m pytest

.PHONY: test-guides test-guides-without-engine test-quickstart test-benchmark-commands
test-guides-without-engine: python-package python-environment
	$(GUIDE_TESTS) test_without_engine.py test_benchmark_commands.py -m "not needs_make_build" $(PYTEST_FLAGS)

# The tests have no network, so the model of the demonstration is downloaded first.
test-guides: sglang-environment dynamo-environment peers-environment
	@scripts/setup.sh guides
	"$(VLLM_DIR)/venv/bin/hf" download --quiet HuggingFaceTB/SmolLM2-135M-Instruct --include "*.json" --include "*.safetensors"
	$(GUIDE_TESTS) test_with_engines.py test_three_hosts.py test_without_engine.py $(PYTEST_FLAGS)

# Follows the quickstart from a new clone, from Git and from the wheel, and compiles and downloads what the page names (9 GB).
# The engine needs its cache of bytecode to start as fast as a user's.
test-quickstart: python-environment
	$(MAKE) dist
	@scripts/setup.sh python-dev vllm
	$(IN_GUIDES) env -u CARGO_TARGET_DIR -u PYTHONDONTWRITEBYTECODE "$(PYTHON_DIR)/venv/bin/python" -B -m pytest \
		test_from_clone.py $(PYTEST_FLAGS)

# Checks the commands of docs/benchmarks.md and bench/results with the build that those pages name.
test-benchmark-commands: python-environment
	$(MAKE) build
	$(IN_GUIDES) HEARTHD="$(RELEASE_DIR)/hearthd" "$(PYTHON_DIR)/venv/bin/python" -B -m pytest test_benchmark_commands.py $(PYTEST_FLAGS)

# Compatibility between releases

# The commit from which the rolling upgrade starts: release 0.1.0.
PREVIOUS_RELEASE ?= 177a623d
RELEASE_TESTS = cd tests/release && BINARIES="$(DEBUG_DIR)" $(PYTHON_TEST_ENV) PYTHONDONTWRITEBYTECODE=1
BUILD_PREVIOUS = PREVIOUS="$$(tests/release/build_commit.sh $(PREVIOUS_RELEASE) $(CARGO_FLAGS))" && export PREVIOUS

.PHONY: test-release test-dist-release golden
# Reads the golden files of all releases, and upgrades a cluster of the previous release under load. A golden cluster
# calls the addresses of its recording, where the nodes of another suite may listen.
test-release: python-package python-environment
	$(BUILD_PREVIOUS) && $(RELEASE_TESTS) $(OWN_NETWORK) "$(PYTHON_DIR)/venv/bin/python" -m pytest $(PYTEST_FLAGS)

# Runs these tests with the wheel in dist/ in place of the development build. A wheel for another ARCH runs in an emulator.
test-dist-release: python-package python-environment dist-environment
	$(BUILD_PREVIOUS) && $(RELEASE_TESTS) DIST="$(CURDIR)/dist" "$(CURDIR)/deploy/dist/emulate.sh" $(ARCH) "$(DIST_DIR)" \
		$(OWN_NETWORK) "$(PYTHON_DIR)/venv/bin/python" -m pytest $(PYTEST_FLAGS)

# Writes the golden files of the version in Cargo.toml, and fails if they exist.
golden: python-package python-environment
	$(RELEASE_TESTS) "$(PYTHON_DIR)/venv/bin/python" -m record
	$(CARGO_TEST) --lib write_golden_snapshots -- --ignored

# Packages, the chart, alerts and the console

DEPLOY_DIR := $(CACHE_DIR)/deploy
KUBERNETES_DIR := $(CACHE_DIR)/kubernetes

# A plugin of the package cloudcoil would create clusters with kind.
DEPLOY_TESTS = cd tests/deploy && PATH="$(DEPLOY_DIR)/venv/bin:$(DEPLOY_DIR)/conda/bin:$(DEPLOY_DIR)/seaweedfs/bin:$$PATH" \
	BINARIES="$(DEBUG_DIR)" $(PYTHON_TEST_ENV) PYTHONDONTWRITEBYTECODE=1 \
	PYTEST_DISABLE_PLUGIN_AUTOLOAD=1 "$(CURDIR)/deploy/dist/emulate.sh" $(ARCH) "$(DIST_DIR)" python -m pytest $(PYTEST_FLAGS)

.PHONY: deploy-environment test-deploy test-dist test-arm64 test-kubernetes
deploy-environment: python-package
	@scripts/setup.sh python dist deploy
	tests/deploy/install.sh "$(DEPLOY_DIR)"

test-deploy: deploy-environment vllm-environment
	export VLLM_DIR="$(VLLM_DIR)" && $(DEPLOY_TESTS)

# Tests the artifacts of `make dist`. Those for another ARCH run in an emulator.
test-dist: deploy-environment dist-environment test-dist-release
	export DIST="$(CURDIR)/dist" && $(DEPLOY_TESTS) test_artifacts.py

# qemu-user cannot map an arena of 1 TiB or install a seccomp filter.
NOT_EMULATED := a_large_node_starts the_fake_driver_charges without_io_uring::

# Tests the crates that depend on the processor, as a release compiles them for arm64. An emulator runs them on other hosts.
test-arm64:
	$(MAKE) -f scripts/environments.mk dist-environment ARCH=aarch64
	export PATH="$(DIST_DIR)/venv/bin:$$PATH" JOBS=$(JOBS) && deploy/dist/emulate.sh aarch64 "$(DIST_DIR)" \
		deploy/dist/cargo.sh aarch64 test --no-fail-fast -p hearth-proto -p hearth-crc32 -p hearth-store -p hearth-fabric -p hearth-client \
		--tests -- $(if $(filter aarch64,$(shell uname -m)),,$(addprefix --skip=,$(NOT_EMULATED))) $(TEST_FLAGS)

# Tests the chart, the image and unchanged engines on a real Kubernetes. Needs root.
test-kubernetes: sglang-environment
	@scripts/setup.sh python dist
	tests/kubernetes/install.sh "$(KUBERNETES_DIR)"
	CACHE_DIR="$(CACHE_DIR)" tests/kubernetes/run.sh "$(KUBERNETES_DIR)" "$(DEBUG_DIR)" python -m pytest $(PYTEST_FLAGS)

# Devices

# Folder for the kernel of the emulated machine (tests/lab/README.md).
LAB_DIR := $(CACHE_DIR)/lab

.PHONY: test-lab test-lab-nvme test-lab-image test-gpu test-gpu-python test-gpu-bundle
# Tests RDMA. Needs root and Debian, and Debian's mirrors for the first run. FILTER=name selects tests.
test-lab: setup
	tests/lab/run.sh "$(LAB_DIR)" rdma $(CARGO_FLAGS)

# Runs the node of the image in the same machine, with the chart's values for RDMA.
test-lab-image: deploy-environment
	tests/lab/setup.sh "$(LAB_DIR)"
	export LAB="$(LAB_DIR)" && $(DEPLOY_TESTS) test_artifacts.py -k over_rdma

# Runs the store's tests in the same machine.
test-lab-nvme: setup
	tests/lab/run.sh "$(LAB_DIR)" nvme $(CARGO_FLAGS)

# Needs a GPU and its driver, but no CUDA toolkit. To run only the binary: `gpu-* --ignored device::`.
test-gpu: test-gpu-python
	$(CARGO_TEST) --test gpu -- --ignored --nocapture device::

# Tests transfers to and from a GPU from Python. Tensors are tested if the environment has torch.
test-gpu-python: python-package python-environment
	export HEARTH_CUDA=libcuda.so.1 && $(PYTHON_TESTS) test_gpu.py $(PYTEST_FLAGS)

# Runs the check of a host from the archive of `make gpu-bundle` on fake hosts.
test-gpu-bundle: test-build python-environment
	$(MAKE) gpu-bundle BUNDLE="$(DIST_DIR)/hearth-gpu.tar.xz"
	rm -rf "$(DIST_DIR)/bundle"
	tar -C "$(DIST_DIR)" -xf "$(DIST_DIR)/hearth-gpu.tar.xz"
	HEARTH_TEST_BUNDLE="$(DIST_DIR)/bundle" HEARTH_TEST_PYTHON="$(PYTHON_DIR)/venv/bin/python" \
		$(CARGO_TEST) --test hosts -- --ignored --test-threads=1 bundle::

# Tools that need a nightly compiler

.PHONY: test-fuzz test-miri
# Needs cargo-fuzz. FUZZ_SECONDS=n is the duration of each target.
test-fuzz:
	for target in proto/header proto/body $(addprefix server/store/,footer superblock entry decode); do \
		( cd $${target%/*} && cargo +nightly fuzz run --target-dir "$(CARGO_TARGET_DIR)/fuzz-nightly" $${target##*/} \
			-- -max_total_time=$(or $(FUZZ_SECONDS),60) ) || exit 1; \
	done

# Takes some minutes. MIRI_TESTS selects other tests. crossbeam-epoch tags pointers, which stacked borrows do not allow,
# and never frees its global collector.
test-miri:
	MIRIFLAGS="-Zmiri-disable-stacked-borrows -Zmiri-permissive-provenance -Zmiri-ignore-leaks -Zmiri-disable-isolation" \
		cargo +nightly miri test $(CARGO_FLAGS) -p hearth-router --lib -- \
		$(or $(MIRI_TESTS),epoch:: index::run_filter index::copy index::runs index::tests::readers catalog::tests::threads)
