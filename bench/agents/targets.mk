# The demonstration and the benchmarks with real engines. The Makefile includes this file.
# FLAGS=--help lists the options of each.

# Folders for the stores and routers that Hearth is compared with, and for the load generator of AgentX.
PEERS_DIR := $(CACHE_DIR)/peers
AIPERF_DIR := $(CACHE_DIR)/aiperf

HEARTH_AGENTS = PATH="$(DEBUG_DIR):$(VLLM_DIR)/venv/bin:$(AIPERF_DIR)/venv/bin:$$PATH" \
	PYTHONPATH="$(PACKAGE_DIR):$(CURDIR)/bench/agents" $(KEEP_BYTECODE) "$(PEERS_DIR)/venv/bin/python" -m hearth_agents

.PHONY: peers-environment agents bench-agents bench-hosts agentx
peers-environment: vllm-environment
	tests/engines/lmcache/install.sh "$(PEERS_DIR)" "$(VLLM_DIR)" bench/agents/requirements.txt

agents: peers-environment
	$(HEARTH_AGENTS) demo $(FLAGS)

# The peers are optimised programs, so these targets optimise the crates that the dev profile does not.
bench-agents bench-hosts: CARGO_FLAGS += $(foreach crate,server service-common router-service client gateway,\
	--config profile.dev.package.hearth-$(crate).opt-level=2 --config profile.dev.package.hearth-$(crate).debug=false)
bench-agents: peers-environment
	@scripts/setup.sh mooncake
	$(HEARTH_AGENTS) compare $(FLAGS)

# Needs root, for network namespaces.
bench-hosts: peers-environment
	$(HEARTH_AGENTS) hosts $(FLAGS)

agentx: peers-environment
	scripts/venv.sh "$(AIPERF_DIR)" bench/agents/aiperf.txt
	$(HEARTH_AGENTS) agentx $(FLAGS)
