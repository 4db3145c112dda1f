"""Prints the figures of the model of a host with eight GPUs as a Markdown table.

`make bench-gpu-host` runs it.
"""

from argparse import ArgumentParser

from . import MODELS, run_scenarios

parser = ArgumentParser(prog="python -m gpu_host", description=__doc__)
parser.add_argument("scenarios", nargs="*", help="names in scenarios.py, with fill before those that load; all by default")
parser.add_argument("--model", action="append", choices=MODELS, help="all by default")
parser.add_argument("--fixed-costs", action="store_true", help="do not measure the connector's CPU time, as in the tests")
arguments = parser.parse_args()

models = arguments.model or MODELS
columns = [run_scenarios(model, arguments.scenarios, measures_cpu=not arguments.fixed_costs) for model in models]

print("| scenario | figure |", " | ".join(models), "|")
print("|---|---|" + "---:|" * len(models))
for scenario, figures in columns[0].items():
    for figure in figures:
        values = (f"{column[scenario][figure]:,.2f}".removesuffix(".00") for column in columns)
        print(f"| {scenario} | {figure} |", " | ".join(values), "|")
