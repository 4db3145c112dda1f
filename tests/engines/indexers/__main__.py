"""Runs all comparisons and prints their results."""

import argparse
import sys
import time
from pathlib import Path

from .checks import corruption, differences, responses, workload
from .checks.compare import ComparisonResult
from .engines import vllm_events
from .servers import Indexer, Servers

# Limits for the shares of the compared figures: a workload without blocks, or with too many allowed differences, fails.
HELD_SHARE_MIN = 0.2
BY_DESIGN_SHARE_MAX = 0.1
SHOWN_MAX = 20


def main() -> int:
    """Returns the exit status: 0 if all answers agree, 1 otherwise."""
    parser = argparse.ArgumentParser(prog="indexers", description=__doc__)
    parser.add_argument("--hearthd", type=Path, required=True, help="the binary")
    parser.add_argument("--vllm", type=Path, required=True, help="vLLM's kv_events.py")
    parser.add_argument("--seed", type=int, default=1, help="of the first workload")
    parser.add_argument("--workloads", type=int, default=3, help="how many, with a seed each")
    parser.add_argument("--chains", type=int, default=80, help="prompts of each model")
    options = parser.parse_args()
    began = time.monotonic()
    kv_events = vllm_events.load(options.vllm)
    failures: list[str] = []
    with Servers(options.hearthd) as servers:
        hearth = servers.hearth()
        # Dynamo's single-threaded index is exact; the concurrent one is the default.
        exact = servers.dynamo(threads=1)
        concurrent = servers.dynamo(threads=4)
        for seed in range(options.seed, options.seed + options.workloads):
            size = workload.Options(seed, options.chains, rounds=4, steps=40)
            failures += _report_workload(seed, workload.run(size, kv_events, hearth, exact, concurrent))
        mismatches = responses.find_mismatches(hearth, exact)
        failures += _report_checks("requests and their answers", mismatches, len(responses.CASES))
        failed_checks = differences.find_outdated([hearth, exact, concurrent])
        failures += _report_checks("differences by design", failed_checks, len(differences.CHECKS))
        failures += _report_corruptions(options.seed, hearth, [exact, concurrent])
    for failure in failures[:SHOWN_MAX]:
        print(failure, file=sys.stderr)
    print(f"{'FAILED' if failures else 'passed'}: {len(failures)} failures in {time.monotonic() - began:.0f} s")
    return 1 if failures else 0


def _report_workload(seed: int, result: ComparisonResult) -> list[str]:
    held_share = result.held / max(result.fields, 1)
    by_design_share = result.by_design / max(result.fields, 1)
    print(
        f"seed {seed}: {result.answers} answers with {result.fields} figures compared, {held_share:.0%} of them not zero, "
        f"{by_design_share:.1%} different by design, {len(result.mismatches)} mismatches",
        flush=True,
    )
    failures = [f"seed {seed}: {mismatch}" for mismatch in result.mismatches]
    if held_share < HELD_SHARE_MIN or by_design_share > BY_DESIGN_SHARE_MAX:
        failures.append(f"seed {seed}: too few figures were compared")
    return failures


def _report_checks(what: str, failures: list[str], count: int) -> list[str]:
    print(f"{what}: {count}, {len(failures)} failed", flush=True)
    return failures


def _report_corruptions(seed: int, hearth: Indexer, dynamos: list[Indexer]) -> list[str]:
    failures = [failure for dynamo in dynamos for failure in corruption.find_undetected(seed, hearth, dynamo)]
    count = len(corruption.CORRUPTIONS) * len(dynamos)
    return _report_checks("detection of corrupted events", failures, count)


if __name__ == "__main__":
    sys.exit(main())
