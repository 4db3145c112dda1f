"""Support for the tests and benchmarks in Python: nodes, ports and waits. The Makefile puts this package on `PYTHONPATH`.

The modules `cuda` and `tensors` have buffers for tests, and need numpy. `kv_events` needs pyzmq and msgpack. The rest needs
only the standard library. The wheel contains this package, because the benchmarks of `hearth_agents` use its ports.
"""

from .nodes import RARE_HEARTBEATS, Node, running_cluster, start_node, until
from .ports import free_events_port, free_port, free_ports
from .tenants import Certificates

__all__ = [
    "RARE_HEARTBEATS",
    "Certificates",
    "Node",
    "free_events_port",
    "free_port",
    "free_ports",
    "running_cluster",
    "start_node",
    "until",
]
