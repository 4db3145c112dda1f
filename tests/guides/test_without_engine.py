"""The examples that need no engine, and checks of the other examples that take no time."""

import os
import re
import shlex
import tomllib

import pytest
from pages import CODE_BLOCK, ROOT, Guide
from substitutions import AGENTS, DEPLOY, DYNAMO, GUIDES, PYTHON, QUICKSTART, README, ROUTERS, SGLANG, VLLM
from terminals import Terminals

pytestmark = pytest.mark.environment("python")

QWEN3_8B_TOKEN_BYTES = 36 * 8 * 128 * 2 * 2
"""Layers, KV heads, the size of a head, keys and values, and the bytes of bfloat16."""

SLURM_COMMANDS = {
    "scontrol": "echo 127.0.0.1",
    # The node's step gets a process group of its own, as in Slurm.
    "srun": 'while [[ $1 == --* ]]; do shift; done; echo $$ >step; exec setsid "$@"',
    # Slurm kills a step that has not ended in time.
    "scancel": 'kill -KILL -- "-$(cat step)"',
}
"""Stand-ins for a job on one host."""


@pytest.mark.parametrize("guide", GUIDES, ids=lambda guide: guide.path)
def test_a_guide_has_an_example_that_its_substitutions_match(guide: Guide):
    assert guide.read_blocks()


def test_every_page_of_an_integration_with_commands_is_tested():
    tested = {ROOT / guide.path for guide in GUIDES}
    for page in (ROOT / "docs/integrations").glob("*.md"):
        if "```sh" in page.read_text():
            assert page in tested


@pytest.mark.usefixtures("node")
def test_the_quickstart_starts_a_node(terminals: Terminals):
    _install, _start_node, show_status, *_ = QUICKSTART.read_blocks()
    terminals.wait_until(lambda: " up " in terminals.run(show_status))
    terminals.wait_for_url("http://localhost:7402", "<html")


@pytest.mark.usefixtures("node")
def test_the_python_example_reads_the_blocks_that_it_has_stored(terminals: Terminals):
    (program,) = PYTHON.read_blocks()
    output = terminals.run(f"python -c {shlex.quote(program)}")
    PYTHON.check_output(output, "2 ['host', 'host', 'not_stored']")


def test_the_readme_starts_with_commands_of_the_quickstart():
    _targets_of_make, start, _program = README.read_blocks()
    quickstart_lines = (ROOT / QUICKSTART.path).read_text().splitlines()
    for line in start.splitlines():
        command = line.partition("#")[0].strip()
        assert command in quickstart_lines


@pytest.mark.usefixtures("node")
def test_the_program_in_the_readme_runs(terminals: Terminals):
    _targets_of_make, _start, program = README.read_blocks()
    terminals.run(f"python -c {shlex.quote(program)}")


@pytest.mark.parametrize("guide", [AGENTS, DYNAMO, ROUTERS, SGLANG, VLLM], ids=lambda guide: guide.path)
def test_the_node_of_a_guide_holds_its_model_as_stated_and_more_than_two_large_gpus(guide: Guide):
    text = " ".join((ROOT / guide.path).read_text().split())
    (disk_gib,) = re.findall(r"`hearthd --host-capacity \w+ --nvme-capacity (\d+)GiB`", text)
    tokens = (int(disk_gib) << 30) // QWEN3_8B_TOKEN_BYTES
    assert f"holds {tokens // 100_000 / 10} million tokens of Qwen3-8B" in text
    assert int(disk_gib) > 2 * 180
    # By default, a twentieth can be retained. That must hold some full context windows.
    assert tokens // 20 > 4 * 40_960


def test_the_engines_of_an_example_on_one_host_listen_only_on_loopback():
    """An engine has no keys by default, and its hits show which prompts the cluster has."""
    commands = []
    for guide in GUIDES:
        if guide is not DEPLOY:
            script = "".join(Guide(guide.path, section_count=guide.section_count).read_blocks())
            commands += re.findall(r"(?:vllm serve|api_server|dynamo\.frontend).*", script.replace("\\\n", ""))
    assert commands
    assert [command for command in commands if "host 127.0.0.1" not in command] == []


def test_the_examples_for_several_hosts_encrypt_prompts_and_blocks():
    assert "rdma_unencrypted" not in (ROOT / DEPLOY.path).read_text().lower()
    assert "--set gateway.tlsSecret=" in (ROOT / "docs/operations/kubernetes.md").read_text()
    (settings,) = re.findall(r"```toml\n(.*?)```", (ROOT / AGENTS.path).read_text(), re.DOTALL)
    gateway = tomllib.loads(settings)
    assert {"tls_dir", "listen_tls_dir", "engine_key"} <= gateway.keys()
    assert all("=https://" in engine for engine in gateway["engine"])


def test_other_users_cannot_read_a_backup(terminals: Terminals):
    blocks = CODE_BLOCK.findall((ROOT / "docs/operations/maintenance.md").read_text())
    (backup,) = (block for block in blocks if "tar --create" in block)
    terminals.run("umask 022; sudo() { echo secret; }\n" + backup)
    archive = terminals.folder / "hearth-metadata.tar.gz"
    assert archive.read_text() == "secret\n"
    assert archive.stat().st_mode & 0o077 == 0


def test_a_killed_slurm_job_leaves_no_block_on_the_drive(terminals: Terminals):
    programs, disk = terminals.folder / "slurm", terminals.folder / "disk"
    programs.mkdir()
    for name, script in SLURM_COMMANDS.items():
        (programs / name).write_text(f"#!/usr/bin/env bash\n{script}\n")
        (programs / name).chmod(0o755)
    block = os.urandom(1 << 16)
    (terminals.folder / "block").write_bytes(block)

    job = f"test-{os.getpid()}"
    output = terminals.run(f"""
        export PATH={programs}:$PATH SLURM_JOB_ID={job} SLURM_JOB_NUM_NODES=1 LOCAL_DISK={disk}
        hearth certs init && hearth certs issue node
        export HEARTH_HOST_CAPACITY=256MiB HEARTH_NVME_CAPACITY=256MiB HEARTH_TLS_DIR=$PWD/node HEARTH_ADVERTISE_HOST=127.0.0.1
        bash {ROOT}/examples/slurm/hearth.sbatch sh -c 'hearth put --ack durable block >&2 && echo stored'
        rm -r /tmp/hearth-sockets-{job}
    """)
    assert "stored" in output
    files = [path for path in disk.rglob("*") if path.is_file() and not path.is_symlink()]
    assert files, "the node had no time to delete its folder"
    assert [file for file in files if block[:64] in file.read_bytes()] == []
