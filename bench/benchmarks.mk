# The benchmarks that need Python or real engines. `make bench-NAME` runs one, and FLAGS=--help lists its options.

include scripts/environments.mk

.PHONY: agents agentx $(addprefix bench-,agents overload faults hosts python ends first-token gateway gpu-host)

# Agents on real engines

bench-agents bench-overload bench-faults bench-hosts: PROGRAMS_DIR = $(RELEASE_DIR)
HEARTH_AGENTS = $(AGENTS_PYTHON) -m hearth_agents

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

agentx: peers-environment
	scripts/venv.sh "$(AIPERF_DIR)" bench/agents/aiperf.txt
	$(HEARTH_AGENTS) agentx $(FLAGS)

# Single parts

# Compares transfers from Rust and Python with their limits and with Mooncake, which needs an environment of 8 GB.
bench-python: release-python-package peers-environment
	@scripts/setup.sh mooncake
	HEARTHD="$(RELEASE_DIR)/hearthd" MOONCAKE="$(PEERS_DIR)/venv/bin/python" PYTHONPATH="$(call python_path,$(RELEASE_DIR))" \
		"$(PYTHON_DIR)/venv/bin/python" -B bench/python/move_blocks.py $(FLAGS)

# Counts the bytes of the end-of-prompt snapshots on the sessions in TRACE.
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

# Prints the results of the model of a host with eight GPUs. MODEL_FLAGS="--model Llama-70B decode" selects some.
bench-gpu-host: vllm-newest-environment
	cd tests/engines/vllm && $(PYTHON_TEST_ENV) $(VLLM_NEWEST_PYTHON) -m gpu_host $(MODEL_FLAGS)
