"""The tested guides, with every difference between their commands and those that the tests run."""

from pages import ROOT, Guide, Substitution

# These tests use the programs and the package of the current build. test_from_clone.py installs Hearth.
NO_INSTALLATION = Substitution("pip install .", "python -c 'import hearth'")
NO_DOWNLOAD = Substitution("pip install matplotlib", "python -c 'import matplotlib'")

# The fixture `model` writes this folder. Each byte of a text is one token.
MODEL_FOLDER = "tiny-model"
TINY_MODEL = Substitution("Qwen/Qwen3-8B", MODEL_FOLDER)
TINY_QUICKSTART_MODEL = Substitution("Qwen/Qwen2.5-1.5B-Instruct", MODEL_FOLDER)

# In float32, an answer does not depend on which part of its prompt was cached.
VLLM_CPU_FLAGS = "--dtype float32 --enforce-eager --block-size 32 --max-model-len 4096 --max-num-seqs 4"
VLLM_ON_CPU = Substitution("vllm serve", f"python -m vllm.entrypoints.cli.main serve {VLLM_CPU_FLAGS}")
DYNAMO_ON_CPU = Substitution("-m dynamo.vllm", f"-m dynamo.vllm {VLLM_CPU_FLAGS}")
SGLANG_ON_CPU = Substitution(
    f"sglang serve {MODEL_FOLDER}",
    f"python {ROOT}/tests/engines/sglang-server/cpu_shim.py serve {MODEL_FOLDER} --device cpu --dtype float32 "
    "--hicache-io-backend direct --hicache-mem-layout page_first_direct "
    "--attention-backend torch_native --context-length 4096 --max-total-tokens 8192 --sleep-on-idle",
)

# On a busy machine, a load would miss the default deadlines, and the engine would compute the prompt.
DEADLINE_FLAGS = "--lookup-timeout-ms 20000 --load-timeout-ms 20000"
LONG_DEADLINES = Substitution("hearth run", f"hearth run {DEADLINE_FLAGS}")
LONG_SGLANG_DEADLINES = Substitution("hearth run", f"hearth run --engine sglang {DEADLINE_FLAGS} --prefetch-timeout-base 20")

OWN_DISCOVERY_FOLDER = Substitution("$HOME/.cache/dynamo", "$PWD/dynamo-discovery")

# Each host of the deployment guide is a network namespace with a folder. tests/deploy tests the Debian package and its unit.
WITHOUT_SYSTEMD = (
    Substitution("sudo chown -R hearth: /etc/hearth/tls\n", ""),
    Substitution("sudo hearth doctor", "hearth doctor"),
    Substitution("sudo systemctl enable --now hearthd", "hearthd --config /etc/hearth/hearthd.toml"),
    Substitution(" /etc/hearth/", " etc/hearth/"),
    Substitution("=/run/hearth", "=$PWD/run/hearth"),
)

# The variables of the substituted commands, which keep the engines small and offline.
VARIABLES = {
    "GLOO_SOCKET_IFNAME": "lo",
    "HF_HUB_OFFLINE": "1",
    "OMP_NUM_THREADS": "1",
    "VLLM_CPU_KVCACHE_SPACE": "1",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "VLLM_HOST_IP": "127.0.0.1",
    "VLLM_NO_USAGE_STATS": "1",
}

QUICKSTART = Guide("docs/quickstart.md", (NO_INSTALLATION, TINY_QUICKSTART_MODEL, VLLM_ON_CPU, LONG_DEADLINES), section_count=5)
README = Guide("README.md", section_count=3)
PYTHON = Guide("python/README.md")
VLLM = Guide("docs/integrations/vllm.md", (TINY_MODEL, VLLM_ON_CPU, LONG_DEADLINES))
SGLANG = Guide("docs/integrations/sglang.md", (TINY_MODEL, SGLANG_ON_CPU, LONG_SGLANG_DEADLINES))
DYNAMO = Guide("docs/integrations/dynamo.md", (TINY_MODEL, DYNAMO_ON_CPU, OWN_DISCOVERY_FOLDER, LONG_DEADLINES))
AGENTS = Guide("docs/integrations/agents.md", (TINY_MODEL, VLLM_ON_CPU, LONG_DEADLINES))
ROUTERS = Guide("docs/integrations/routers.md", (TINY_MODEL, VLLM_ON_CPU, LONG_DEADLINES))
MEASURE = Guide("docs/integrations/measure.md", (NO_DOWNLOAD,))
DEPLOY = Guide("docs/operations/deploy.md", (*WITHOUT_SYSTEMD, TINY_MODEL, VLLM_ON_CPU, LONG_DEADLINES), section_count=2)
TENANTS = Guide("docs/operations/tenants.md")
GUIDES = (README, DEPLOY, QUICKSTART, PYTHON, VLLM, SGLANG, DYNAMO, AGENTS, ROUTERS, MEASURE)
