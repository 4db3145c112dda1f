"""Host information from the kernel: RDMA ports and process page sizes."""

import re
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import IPv6Address
from pathlib import Path

RDMA_DEVICES = Path("/sys/class/infiniband")
HUGE_PAGE_KIB = 2_048
LARGE_PAGE_KIB = 64
"""Hearth asks for no huge pages if ordinary pages have this size."""
HUGE_PAGE_SHARE_MIN = 0.9
"""The share of registered memory that must be in huge pages."""


@dataclass(frozen=True)
class Port:
    """An active port of an RDMA device."""

    device: str
    card: Path
    """The PCI device without its function, which all planes of a NIC share."""
    addresses: set[str]
    """The GIDs, and the IPv4 addresses in them."""
    bytes_per_second: float
    received_bytes: int


def read_ports(devices: Path) -> list[Port]:
    """Returns the active ports of all RDMA devices."""
    ports = []
    for port in sorted(devices.glob("*/ports/*")):
        device = port.parent.parent
        # A virtual function has no link of its own.
        if "ACTIVE" not in (port / "state").read_text() or (device / "device/physfn").exists():
            continue
        # The file has a text such as `400 Gb/sec (4X NDR)`.
        gbit_per_s = float((port / "rate").read_text().split()[0])
        counter = port / "counters" / "port_rcv_data"
        # The counter has units of four bytes.
        received_bytes = 4 * int(counter.read_text()) if counter.exists() else 0
        card = (device / "device").resolve().with_suffix("")
        ports.append(Port(device.name, card, read_addresses(port), gbit_per_s * 1e9 / 8, received_bytes))
    return ports


def read_addresses(port: Path) -> set[str]:
    addresses = set()
    for file in port.glob("gids/*"):
        # Some drivers refuse to read an unused entry.
        with suppress(OSError):
            gid = IPv6Address(file.read_text().strip())
            addresses.add(str(gid.ipv4_mapped or gid))
    return addresses


def read_rails(devices: Path) -> list[Port]:
    """Returns the active ports at the link rate with the most total bandwidth. Other ports serve management or storage."""
    ports = read_ports(devices)
    counts = Counter(port.bytes_per_second for port in ports)
    rail_rate = max(counts, key=lambda rate: rate * counts[rate], default=None)
    return [port for port in ports if port.bytes_per_second == rail_rate]


def huge_page_share(process_id: int, memory_name: str) -> float | None:
    """Returns the share of a process's shared memory with this name that is in huge pages, or `None` if it needs none."""
    possible_kib = 0
    huge_kib = 0
    all_mappings = re.split(r"\n(?=[0-9a-f]+-)", Path(f"/proc/{process_id}/smaps").read_text())
    mappings = [mapping for mapping in all_mappings if f"memfd:{memory_name}" in mapping]
    if not mappings:
        raise RuntimeError(f"the process {process_id} has no memory named {memory_name}")
    for mapping in mappings:
        kib = {name: int(value) for name, value in re.findall(r"(\w+): +(\d+) kB", mapping)}
        if kib["KernelPageSize"] < LARGE_PAGE_KIB:
            possible_kib += kib["Size"] - kib["Size"] % HUGE_PAGE_KIB
            huge_kib += kib.get("ShmemPmdMapped", 0)
    return huge_kib / possible_kib if possible_kib else None
