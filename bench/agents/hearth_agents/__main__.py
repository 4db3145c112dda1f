"""The command line."""

import math
import os
import signal
import sys
from argparse import ArgumentDefaultsHelpFormatter, ArgumentParser, ArgumentTypeError, _SubParsersAction
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile

from . import RunError

STORES = ["none", "hearth", "lmcache", "mooncake", "files"]
STORES_HELP = "stores to measure; files is vLLM's own file tier"
EVENTS = [
    *("control", "new-weights", "updated-weights", "other-settings", "damaged-disk", "full-disk", "frozen-store"),
    *("slow-network", "lost-node", "lost-leader", "rolling-restart", "flood", "nan", "resumed-run", "resumed-trainer"),
]
"""The keys of `commands.faults.events.EVENTS`. That module needs packages which `--help` does without."""
ENVIRONMENT = {
    "PYTHONHASHSEED": "0",
    "VLLM_NO_USAGE_STATS": "1",
    "LMCACHE_TRACK_USAGE": "false",
    "VLLM_LOGGING_LEVEL": "ERROR",
    "LMCACHE_LOG_LEVEL": "ERROR",
    "AIPERF_DATASET_MMAP_CACHE_ENABLED": "false",
    "TORCH_LOGS": "-all",
    "HF_HUB_DISABLE_PROGRESS_BARS": "1",
}


def positive(kind: type) -> Callable[[str], float]:
    """Returns a parser for positive numbers."""

    def number(text: str) -> float:
        value = kind(text)
        if not 0 < value < math.inf:
            raise ArgumentTypeError(f"{text} is not a number above 0")
        return value

    # argparse names the function in its message about an invalid value.
    number.__name__ = "whole number" if kind is int else "number"
    return number


def build_parser() -> ArgumentParser:
    """Returns the parser of all commands. Each command is a module with a function `run`."""
    parser = ArgumentParser(prog="python -m hearth_agents", description="Runs agents on real vLLM engines on this host.")
    commands = parser.add_subparsers(dest="command", required=True)
    add_command(commands, "demo", "Shows agents with tools with and without Hearth, while an engine is killed.")
    add_compare_command(commands)
    add_overload_command(commands)
    add_faults_command(commands)
    add_hosts_command(commands)
    add_agentx_command(commands)
    return parser


def add_command(
    commands: _SubParsersAction, name: str, purpose: str, *, store_gib: float = 1.0, store_help: str = "memory of the store"
) -> ArgumentParser:
    """Adds a command with the options that all commands have, and returns its parser."""
    command = commands.add_parser(name, help=purpose, description=purpose, formatter_class=ArgumentDefaultsHelpFormatter)
    command.add_argument("--output", type=Path, default="agents-results", metavar="FOLDER", help="folder for the results")
    command.add_argument("--model", help="name or folder of a model, instead of the command's small one")
    command.add_argument("--engine-option", action="append", default=[], metavar="=OPTION", help="passed to `vllm serve`")
    add_number(command, "--store-gib", store_gib, store_help)
    return command


def add_number(command: ArgumentParser, flag: str, default: float, meaning: str) -> None:
    """Adds an option for a number above zero. If the default is an `int`, only whole numbers are accepted."""
    command.add_argument(flag, type=positive(type(default)), default=default, metavar="N", help=meaning)


def add_compare_command(commands: _SubParsersAction) -> None:
    purpose = "Compares Hearth with its peers and with no store, on two hosts and with default settings."
    command = add_command(commands, "compare", purpose, store_gib=0.5, store_help="memory of the store on each host")
    add_number(command, "--disk-gib", 4.0, "disk space of the store on each host, in TMPDIR")
    add_number(command, "--runs", 5, "runs of each setup")
    add_number(command, "--run-timeout-s", 1_800, "longest duration of one run, with the start of its engines")
    add_number(command, "--engines", 2, "engines before one is added")
    add_number(command, "--sessions", 24, "concurrent sessions")
    add_number(command, "--turns", 8, "requests of each session")
    add_number(command, "--instruction-tokens", 1_024, "length of the instructions that all sessions share")
    add_number(command, "--turn-tokens", 512, "average output of a tool")
    add_number(command, "--answer-tokens", 2, "length of an answer")
    add_number(command, "--tool-s", 6.0, "average duration of a tool")
    add_number(command, "--cache-percent", 20, "share of the sessions' blocks that all engines together hold")
    command.add_argument("--stores", nargs="+", choices=STORES, default=STORES, help=STORES_HELP)
    routers = ["sticky", "smg", "dynamo", "gateway"]
    command.add_argument("--router", choices=routers, default="sticky", help="the router in front of every store")


def add_overload_command(commands: _SubParsersAction) -> None:
    purpose = "Compares stores and routers while the sessions grow beyond those that fit into the store's memory."
    command = add_command(commands, "overload", purpose, store_gib=0.125)
    add_number(command, "--engines", 2, "engines")
    loads_help = "concurrent sessions, relative to those whose average prompts fill the store"
    command.add_argument(
        "--loads", nargs="+", type=positive(float), default=[0.5, 1.0, 1.5, 2.0], metavar="FACTOR", help=loads_help
    )
    add_number(command, "--warm-up-s", 20, "time before the measurement at each load")
    add_number(command, "--duration-s", 60, "duration of that measurement")
    add_number(command, "--turns", 24, "requests of each session")
    add_number(command, "--instruction-tokens", 256, "length of the instructions that all sessions share")
    add_number(command, "--task-tokens", 1_280, "length of the first message of a session")
    add_number(command, "--turn-tokens", 32, "average output of a tool")
    add_number(command, "--answer-tokens", 2, "length of an answer")
    add_number(command, "--tool-s", 2.0, "average duration of a tool")
    routers = ["vllm-router", "vllm-router-defaults", "sticky", "smg", "dynamo", "dynamo-tuned"]
    setups = ["hearth:gateway", *(f"{store}:{router}" for store in ("hearth", "mooncake", "none") for router in routers)]
    default = ["hearth:gateway", "hearth:vllm-router", "mooncake:vllm-router", "mooncake:sticky"]
    command.add_argument("--setups", nargs="+", choices=setups, default=default, metavar="STORE:ROUTER", help=", ".join(setups))


def add_faults_command(commands: _SubParsersAction) -> None:
    purpose = "Compares the answers of engines while Hearth and its peers suffer faults. Needs root, and vLLM for the CPU."
    command = commands.add_parser("faults", help=purpose, description=purpose, formatter_class=ArgumentDefaultsHelpFormatter)
    command.add_argument(
        "--output",
        type=Path,
        default="agents-results",
        metavar="FOLDER",
        help="folder for the results; its runs are not repeated",
    )
    add_number(command, "--minutes", 45, "longest duration of this call; the next call continues")
    add_number(command, "--run-timeout-s", 360, "longest duration of one run")
    add_number(command, "--runs", 5, "runs of Hearth and of the events in the README; all others run once")
    command.add_argument("--stores", nargs="+", choices=STORES, default=STORES, help=STORES_HELP)
    settings = ["defaults", "safest"]
    command.add_argument("--settings", nargs="+", choices=settings, default=settings, help="settings of each store")
    command.add_argument("--events", nargs="+", choices=EVENTS, default=EVENTS, help="events to cause")


def add_hosts_command(commands: _SubParsersAction) -> None:
    purpose = "Compares routers on two hosts with a limited link, after a restart of their engines. Needs root."
    # The sessions take 2 GiB in total. A fuller node would move some of them, and the engine's host would no longer store them.
    command = add_command(commands, "hosts", purpose, store_gib=4.0, store_help="memory of each node")
    add_number(command, "--sessions", 40, "returning sessions in each row of the table")
    add_number(command, "--history-tokens", 1_024, "length of the first prompt of a session")
    add_number(command, "--turn-tokens", 64, "length of the message with which a session returns")
    add_number(command, "--sessions-per-s", 1.0, "average rate at which sessions return")
    add_number(command, "--link-mbit", 400, "rate of the link in each direction, in Mbit/s")
    add_number(command, "--seed", 1, "seed of the prompts, their hosts and their times")
    routers = ["control", "round-robin", "smg", "dynamo"]
    command.add_argument("--routers", nargs="*", choices=routers, default=routers, help="routers to measure beside the gateway")


def add_agentx_command(commands: _SubParsersAction) -> None:
    command = add_command(commands, "agentx", "Replays AgentX with aiperf against the gateway, scaled down.")
    add_number(command, "--concurrency", 12, "concurrent sessions")
    add_number(command, "--duration-s", 60, "duration of the measurement")
    command.add_argument(
        "--trace", type=Path, help="sessions in AgentX's format, instead of generated ones: .jsonl, .xz or a folder"
    )


def prepare_environment() -> None:
    """Sets the environment variables that all processes of a command inherit."""
    # These modules need packages that may be missing. `main` reports that, and `--help` works without them.
    from .engines import CPU_ENVIRONMENT
    from .processes import is_cpu

    # The settings of a user's own cluster must not reach these processes.
    for name in list(os.environ):
        if name.startswith("HEARTH_"):
            del os.environ[name]
    os.environ.update(ENVIRONMENT)
    if is_cpu():
        os.environ.update(CPU_ENVIRONMENT)


def main() -> None:
    """Runs a command. Its processes are also stopped after Ctrl-C, SIGTERM and SIGHUP."""
    options = build_parser().parse_args()
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)

    try:
        prepare_environment()
        options.output.mkdir(parents=True, exist_ok=True)
        # An unwritable directory must not cost the results of a long run.
        TemporaryFile(dir=options.output).close()
        with TemporaryDirectory(prefix="hearth-model-") as folder:
            command = import_module(f"hearth_agents.commands.{options.command}")
            command.run(options, Path(folder))
    except ModuleNotFoundError as error:
        sys.exit(f"error: {error}. Install vllm, hearth-kv and matplotlib in this environment.")
    except (RunError, OSError) as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)


if __name__ == "__main__":
    main()
