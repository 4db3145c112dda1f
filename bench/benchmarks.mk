# The demonstration and the benchmarks with real engines. The Makefile includes this file.
# FLAGS=--help lists the options of each.

# Folders for the stores and routers that Hearth is compared with, and for the load generator of AgentX.
PEERS_DIR := $(CACHE_DIR)/peers
AIPERF_DIR := $(CACHE_DIR)/aiperf

# `make agents` and the tests use the programs of the dev profile. The peers are optimised, so comparisons use those of a release.
PROGRAMS_DIR = $(DEBUG_DIR)
bench-agents bench-overload bench-faults bench-hosts: PROGRAMS_DIR = $(RELEASE_DIR)
AGENTS_PYTHON = PATH="$(PROGRAMS_DIR):$(VLLM_DIR)/venv/bin:$(AIPERF_DIR)/venv/bin:$$PATH" \
	PYTHONPATH="$(call python_path,$(PROGRAMS_DIR)):$(CURDIR)/bench/agents" $(KEEP_BYTECODE) "$(PEERS_DIR)/venv/bin/python"
HEARTH_AGENTS = $(AGENTS_PYTHON) -m hearth_agents

.PHONY: peers-environment faults-environment agents bench-agents bench-overload bench-faults bench-hosts agentx test-bench-faults
peers-environment: vllm-environment
	bench/agents/install.sh "$(PEERS_DIR)" "$(VLLM_DIR)"

faults-environment: peers-environment
	@scripts/setup.sh mooncake faults

agents: peers-environment
	$(HEARTH_AGENTS) demo $(FLAGS)

# Needs root, unless FLAGS leaves out the stores that share files: --stores none hearth mooncake.
bench-agents: release-python-package faults-environment
	$(HEARTH_AGENTS) compare $(FLAGS)

bench-overload: release-python-package peers-environment
	@scripts/setup.sh mooncake
	$(HEARTH_AGENTS) overload $(FLAGS)

# These need root, for network namespaces. Each call of bench-faults continues where the previous one has stopped.
bench-faults: release-python-package faults-environment
	$(HEARTH_AGENTS) faults $(FLAGS)

bench-hosts: release-python-package peers-environment
	$(HEARTH_AGENTS) hosts $(FLAGS)

# Tests that the benchmark of faults finds wrong answers, resumes, and ends on time. Needs root.
test-bench-faults: faults-environment
	cd bench/agents/tests && $(AGENTS_PYTHON) -m pytest $(PYTEST_FLAGS)

agentx: peers-environment
	scripts/venv.sh "$(AIPERF_DIR)" bench/agents/aiperf.txt
	$(HEARTH_AGENTS) agentx $(FLAGS)
