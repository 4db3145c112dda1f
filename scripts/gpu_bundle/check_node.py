"""Checks for a node set up as in the guides, with TLS and a tenant, on this host's NICs and drives.

The check fails if a NIC for the GPUs is unused or cannot be guarded before authentication, if the arena has small pages, or
if `hearth doctor` finds an error or a problem with RDMA. `run.sh` starts this script with `hearth_testkit` on its path.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from hardware import HUGE_PAGE_SHARE_MIN, RDMA_DEVICES, huge_page_share, read_rails

import hearth
from hearth_testkit import Certificates, Node, free_port, start_node

HEARTH = Path(os.environ["HEARTHD"]).with_name("hearth")
DRIVE_BLOCKS = 16
"""Blocks that are written for each drive."""
DRIVE_SHARE = 0.9
"""The node is offered this share of each drive's free space, so that it meets the largest file size. It writes little."""


def report(name: str, text: str, *, has_passed: bool) -> bool:
    """Prints the outcome of a check, and returns `has_passed`."""
    print(f"{name}: {'passed' if has_passed else 'FAILED'}: {text}", flush=True)
    return has_passed


def run_hearth(node: Node, *arguments: str) -> dict[str, Any]:
    """Runs `hearth` as the operator. Its exit status is ignored, because the output has the failures too."""
    command = [HEARTH, *node.operator_flags, "-o", "json", *arguments]
    return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=False).stdout)


@contextmanager
def running_node(drives: list[Path], *, has_rdma: bool) -> Iterator[Node]:
    """Yields a node whose files are deleted afterwards."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        # NCCL's settings may leave NICs out on purpose, but the node uses all of them.
        os.environ |= {"HEARTH_SOCKET_DIR": str(folder), "HEARTH_RDMA": "auto"}
        flags = [f"--rdma-listen=0.0.0.0:{free_port()}", "--rdma-unencrypted"] if has_rdma else []
        for drive in drives:
            slab_folder = stack.enter_context(tempfile.TemporaryDirectory(dir=drive))
            flags.append(f"--nvme-slab={slab_folder}/slab:{int(shutil.disk_usage(drive).free * DRIVE_SHARE) >> 20}MiB")
        node = start_node(
            Path(os.environ["HEARTHD"]),
            folder / "node",
            host_capacity="1GiB",
            nvme_capacity=None if drives else "0",
            flags=flags,
            certificates=Certificates(HEARTH, folder / "certificates"),
        )
        stack.callback(node.kill)
        yield node


def probe_nics(node: Node, options: argparse.Namespace) -> dict[str, dict[str, Any]]:
    """Returns the `hearth fabric probe` result for each NIC that the node advertises."""
    probes = run_hearth(node, "fabric", "probe", f"--block-bytes={options.block_bytes}", "--blocks=12")["transports"]
    by_address = {urlsplit(f"//{probe['address']}").hostname: probe for probe in probes if probe["transport"] == "rdma"}
    rails = read_rails(options.rdma_devices)
    return {rail.device: probe for rail in rails for address, probe in by_address.items() if address in rail.addresses}


def check_nics(node: Node, options: argparse.Namespace) -> bool:
    """Transfers blocks through each NIC for the GPUs, and prints its rates and options."""
    probes = probe_nics(node, options)
    outcomes = []
    for rail in read_rails(options.rdma_devices):
        probe = probes.get(rail.device, {"error": "the node does not advertise it"})
        text = probe.get("error") or (
            f"get {probe['get_bytes_per_second'] / 1e9:.2f} GB/s, put {probe['put_bytes_per_second'] / 1e9:.2f} GB/s, "
            f"link {rail.bytes_per_second / 1e9:.2f} GB/s, {'with' if probe['ece_options'] else 'without'} ECE"
        )
        if "device" in probe:
            text = f"from {probe['device']} of this host: {text}"
        outcomes.append(report(rail.device, text, has_passed="error" not in probe))
    return all(outcomes)


def check_late_nics(node: Node, late_devices: set[str], options: argparse.Namespace) -> bool:
    """Waits until the node uses the devices whose links were down at its start."""
    if not late_devices:
        return report("late NIC", "the command has disabled no NIC for the GPUs", has_passed=False)
    deadline = time.monotonic() + options.link_seconds
    while time.monotonic() < deadline:
        working = {device for device, probe in probe_nics(node, options).items() if "error" not in probe}
        if late_devices <= working:
            return report("late NIC", f"the node uses {', '.join(sorted(late_devices))} without a restart", has_passed=True)
        time.sleep(1)
    return report("late NIC", f"the node does not use all of {', '.join(sorted(late_devices))}", has_passed=False)


def check_drives(node: Node, options: argparse.Namespace) -> bool:
    """Writes blocks to the drives, kills the node, and reads them after its restart."""
    blocks = [os.urandom(options.block_bytes) for _ in range(DRIVE_BLOCKS * len(options.drive))]
    keys = [os.urandom(32) for _ in blocks]
    with hearth.Client(node.addr, tls_dir=node.certificates.engine, deadline_ms=60_000) as client:
        client.put_from(keys, blocks, durable=True)
    node.kill()
    node.start()
    received = [bytearray(options.block_bytes) for _ in blocks]
    with hearth.Client(node.addr, tls_dir=node.certificates.engine, deadline_ms=60_000) as client:
        hit_count = sum(client.get_into(keys, received))
    text = f"{hit_count} of {len(blocks)} blocks were read after a restart with {len(options.drive)} drives"
    return report("drives", text, has_passed=received == blocks)


def check_arena(node: Node) -> bool:
    """Checks the share of the arena in transparent huge pages. An arena with large or reserved pages needs none."""
    share = huge_page_share(node.pid, "hearth-arena")
    if share is None:
        return report("arena", "its pages are large or reserved", has_passed=True)
    return report("arena", f"{share:.0%} are in huge pages", has_passed=share >= HUGE_PAGE_SHARE_MIN)


def check_doctor(node: Node) -> bool:
    """Prints the warnings and errors of `hearth doctor`."""
    failure_count = 0
    for finding in run_hearth(node, "doctor", "--", *node.flags)["findings"]:
        if finding["fix"]:
            print(f"doctor: {finding['level']}: {finding['check']}: {finding['message']}; {finding['fix']}")
            if finding["level"] == "error" or finding["check"] in ("rdma", "transport"):
                failure_count += 1
    return report("doctor", f"{failure_count} errors or problems with RDMA", has_passed=failure_count == 0)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--drive", type=Path, action="append", default=[], help="a directory on a drive; can be repeated")
    parser.add_argument("--link", nargs=2, metavar=("DOWN", "UP"), help="shell commands that disable and enable a NIC")
    parser.add_argument("--link-seconds", type=int, default=120, help="the time that a port has to train")
    parser.add_argument("--block-bytes", type=int, default=10 << 20)
    parser.add_argument("--rdma-devices", type=Path, default=RDMA_DEVICES)
    options = parser.parse_args()
    for drive in options.drive:
        if not drive.is_dir():
            parser.error(f"{drive} is not a directory")
    return options


def main() -> bool:
    """Returns whether all checks have passed."""
    options = parse_options()
    devices = {rail.device for rail in read_rails(options.rdma_devices)}
    with ExitStack() as stack:
        # The link is enabled again also if the node does not start.
        with ExitStack() as while_starting:
            if options.link:
                down, up = options.link
                while_starting.callback(subprocess.run, up, shell=True, check=True)
                subprocess.run(down, shell=True, check=True)
            node = stack.enter_context(running_node(options.drive, has_rdma=bool(devices)))
            late_devices = devices - {rail.device for rail in read_rails(options.rdma_devices)}

        outcomes = [check_late_nics(node, late_devices, options)] if options.link else []
        outcomes += [check_nics(node, options), check_arena(node), check_doctor(node)]
        if options.drive:
            outcomes.append(check_drives(node, options))
    return all(outcomes)


if __name__ == "__main__":
    try:
        sys.exit(0 if main() else 1)
    except subprocess.CalledProcessError as error:
        sys.exit(f"FAILED: {error}")
