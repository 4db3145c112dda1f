"""The command line."""

import math
import os
import signal
import sys
from argparse import ArgumentDefaultsHelpFormatter, ArgumentParser, ArgumentTypeError
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile

from . import RunError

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
    """Returns a parser for numbers above zero."""

    def number(text: str) -> float:
        if not 0 < kind(text) < math.inf:
            raise ArgumentTypeError(f"{text} is not a number above 0")
        return kind(text)

    # argparse names the function in its message about an invalid value.
    number.__name__ = "whole number" if kind is int else "number"
    return number


def build_parser() -> ArgumentParser:
    """Returns the parser of all commands. Each command is a module with a function `run`."""
    parser = ArgumentParser(prog="python -m hearth_agents", description="Runs agents on real vLLM engines on this host.")
    commands = parser.add_subparsers(dest="command", required=True)

    def add_command(name: str, purpose: str, **numbers: tuple[float, str]) -> ArgumentParser:
        command = commands.add_parser(name, help=purpose, description=purpose, formatter_class=ArgumentDefaultsHelpFormatter)
        command.add_argument("--output", type=Path, default="agents-results", metavar="FOLDER", help="folder for the results")
        command.add_argument("--model", help="name or folder of a model, instead of the command's small one")
        command.add_argument("--engine-option", action="append", default=[], metavar="=OPTION", help="passed to `vllm serve`")
        for option, (default, meaning) in ({"store_gib": (1, "memory of the store")} | numbers).items():
            flag = f"--{option.replace('_', '-')}"
            command.add_argument(flag, type=positive(type(default)), default=default, metavar="N", help=meaning)
        return command

    add_command("demo", "Shows agents with tools with and without Hearth, while an engine is killed.")
    compare = add_command(
        "compare",
        "Compares Hearth with sticky sessions, LMCache and Mooncake.",
        runs=(5, "runs of each setup"),
        engines=(2, "engines before one is added"),
        sessions=(32, "concurrent sessions"),
        turns=(8, "requests of each session"),
        instruction_tokens=(192, "length of the instructions that all sessions share"),
        turn_tokens=(72, "average output of a tool"),
        answer_tokens=(2, "length of an answer"),
        tool_s=(1.0, "average duration of a tool"),
        segment_tokens=(32, "length of Hearth's segments and LMCache's chunks; use 256 for prompts of full size"),
    )
    sizes = "shares of the sessions' blocks that all engines together hold"
    compare.add_argument("--cache-percent", nargs="+", type=positive(int), default=[15, 40, 100], metavar="N", help=sizes)
    stores, routers = ["none", "lmcache", "mooncake", "hearth"], ["sticky", "smg", "dynamo"]
    compare.add_argument("--stores", nargs="+", choices=stores, default=stores, help="stores to measure")
    compare.add_argument("--routers", nargs="+", choices=routers, default=routers, help="routers to try for LMCache and Mooncake")
    hosts = add_command(
        "hosts",
        "Compares routers on two hosts with a limited link, after a restart of their engines. Needs root.",
        store_gib=(2, "memory of each node"),
        sessions=(40, "returning sessions in each row of the table"),
        history_tokens=(1_024, "length of the first prompt of a session"),
        turn_tokens=(64, "length of the message with which a session returns"),
        sessions_per_s=(1.0, "average rate at which sessions return"),
        link_mbit=(400, "rate of the link in each direction, in Mbit/s"),
        seed=(1, "seed of the prompts, their hosts and their times"),
    )
    others = ["control", "round-robin", "smg", "dynamo"]
    hosts.add_argument("--routers", nargs="*", choices=others, default=others, help="routers to measure beside the gateway")
    agentx = add_command(
        "agentx",
        "Replays AgentX with aiperf against the gateway, scaled down.",
        concurrency=(12, "concurrent sessions"),
        duration_s=(60, "duration of the measurement"),
    )
    agentx.add_argument(
        "--trace", type=Path, help="sessions in AgentX's format, instead of generated ones: .jsonl, .xz or a folder"
    )
    return parser


def main() -> None:
    """Runs a command. Its processes are also stopped after Ctrl-C, SIGTERM and SIGHUP."""
    options = build_parser().parse_args()
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    try:
        from .engines import CPU_ENVIRONMENT
        from .processes import is_cpu

        # The settings of a user's own cluster must not reach these processes.
        for name in [name for name in os.environ if name.startswith("HEARTH_")]:
            del os.environ[name]
        os.environ.update(ENVIRONMENT | (CPU_ENVIRONMENT if is_cpu() else {}))
        options.output.mkdir(parents=True, exist_ok=True)
        # A folder that is not writable must not cost the results of a long run.
        TemporaryFile(dir=options.output).close()
        with TemporaryDirectory(prefix="hearth-model-") as folder:
            import_module(f"hearth_agents.{options.command}").run(options, Path(folder))
    except ModuleNotFoundError as error:
        sys.exit(f"error: {error}. Install vllm, hearth-kv and matplotlib in this environment.")
    except (RunError, OSError) as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)


if __name__ == "__main__":
    main()
