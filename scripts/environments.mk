# The builds and the Python environments that suites and benchmarks need.

include scripts/variables.mk

.PHONY: setup test-build python-package release-programs release-python-package
setup:
	@scripts/setup.sh

# Compiles the tests and all programs.
test-build: setup
	cargo build $(CARGO_FLAGS) --lib --bins --examples --tests

# Tests import the package from this folder, with the native module of the dev profile. PYTHONPATH precedes the packages
# of an environment, so a wheel that is installed there has no effect.
PACKAGE_DIR := $(DEBUG_DIR)/python
PYTHON_TEST_ENV := PYTEST_PLUGINS=require_a_test HEARTHD="$(DEBUG_DIR)/hearthd" PYTHONPATH="$(call python_path,$(DEBUG_DIR))"
PYTHON_TESTS = cd python/tests && $(PYTHON_TEST_ENV) PYTHONDONTWRITEBYTECODE=1 "$(PYTHON_DIR)/venv/bin/python" -m pytest

python-package: setup
	cargo build $(CARGO_FLAGS) --lib --bins --examples
	rm -rf "$(PACKAGE_DIR)"
	mkdir "$(PACKAGE_DIR)"
	cp -r python/hearth "$(PACKAGE_DIR)"
	cp "$(DEBUG_DIR)/lib_hearth.so" "$(PACKAGE_DIR)/hearth/_hearth.abi3.so"

# The packages of a release, and the fake GPU driver.
release-programs: setup
	cargo build --release $(CARGO_FLAGS) -p hearth -p hearth-python -p hearth-fake-cuda

# Writes the Python package with the optimised native module, for the benchmarks.
release-python-package: release-programs
	rm -rf "$(RELEASE_DIR)/python"
	mkdir "$(RELEASE_DIR)/python"
	cp -r python/hearth "$(RELEASE_DIR)/python"
	cp "$(RELEASE_DIR)/lib_hearth.so" "$(RELEASE_DIR)/python/hearth/_hearth.abi3.so"

# Python environments

# Folders for the stores and routers that Hearth is compared with, and for the load generator of AgentX.
PEERS_DIR := $(CACHE_DIR)/peers
AIPERF_DIR := $(CACHE_DIR)/aiperf

VLLM_DIR := $(CACHE_DIR)/vllm
VLLM_NEWEST_DIR := $(CACHE_DIR)/vllm-newest
VLLM_RECIPES_DIR := $(CACHE_DIR)/vllm-recipes
SGLANG_DIR := $(CACHE_DIR)/sglang
SGLANG_OLDEST_DIR := $(CACHE_DIR)/sglang-oldest
DYNAMO_DIR := $(CACHE_DIR)/dynamo

# All engines use the packages of vLLM's environment, and one cache of their bytecode.
KEEP_BYTECODE := env -u PYTHONDONTWRITEBYTECODE PYTHONPYCACHEPREFIX="$(VLLM_DIR)/pycache"

.PHONY: $(addsuffix -environment,python dist vllm vllm-newest vllm-recipes sglang sglang-oldest dynamo peers faults)
python-environment: setup
	@scripts/setup.sh python
	@scripts/venv.sh "$(PYTHON_DIR)" python/tests/requirements.txt

dist-environment:
	@scripts/setup.sh python dist $(if $(filter-out $(shell uname -m),$(ARCH)),emulator)
	@scripts/venv.sh "$(DIST_DIR)" deploy/dist/requirements.txt

# Follows python-environment, because a parallel make must not run the package manager twice at once.
vllm-environment: python-package python-environment
	@scripts/setup.sh python python-dev vllm
	tests/engines/vllm/install.sh "$(VLLM_DIR)"

vllm-newest-environment: vllm-environment
	tests/engines/vllm-newest/install.sh "$(VLLM_NEWEST_DIR)" "$(VLLM_DIR)"

vllm-recipes-environment: vllm-environment
	tests/engines/vllm-recipes/install.sh "$(VLLM_RECIPES_DIR)" "$(VLLM_DIR)"

sglang-environment: vllm-environment
	tests/engines/sglang/install.sh "$(SGLANG_DIR)" "$(VLLM_DIR)"

sglang-oldest-environment: sglang-environment
	tests/engines/sglang-oldest/install.sh "$(SGLANG_OLDEST_DIR)" "$(SGLANG_DIR)"

dynamo-environment: vllm-environment
	tests/engines/dynamo/install.sh "$(DYNAMO_DIR)" "$(VLLM_DIR)"

peers-environment: vllm-environment
	bench/agents/install.sh "$(PEERS_DIR)" "$(VLLM_DIR)"

faults-environment: peers-environment
	@scripts/setup.sh mooncake faults

# Two releases would replace each other's entries in vLLM's cache of models.
VLLM_NEWEST_PYTHON = $(KEEP_BYTECODE) VLLM_CACHE_ROOT="$(VLLM_NEWEST_DIR)/cache" "$(VLLM_NEWEST_DIR)/venv/bin/python"
# `make agents` and the tests use the programs of the dev profile. The peers are optimised, so comparisons use those of a release.
PROGRAMS_DIR = $(DEBUG_DIR)
AGENTS_PYTHON = PATH="$(PROGRAMS_DIR):$(VLLM_DIR)/venv/bin:$(AIPERF_DIR)/venv/bin:$$PATH" \
	PYTHONPATH="$(call python_path,$(PROGRAMS_DIR)):$(CURDIR)/bench/agents" $(KEEP_BYTECODE) "$(PEERS_DIR)/venv/bin/python"
