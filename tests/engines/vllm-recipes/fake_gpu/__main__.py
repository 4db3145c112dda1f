"""A server that imports vLLM once, and forks an engine for each connection to its socket. `launcher.py` is its client.

vLLM reads the kind of the GPU during its import, so each kind needs its own server.
"""

import ctypes
import faulthandler
import gc
import os
import sys
import traceback
from multiprocessing.connection import Connection, Listener

from . import patches


def control_driver(command: str, argument: int = 0) -> None:
    ctypes.CDLL("libcuda.so.1").hearth_fake_cuda_control(command.encode(), ctypes.c_uint64(argument))


def run_engine(connection: Connection) -> None:
    """Starts an engine, and calls the methods that the client names until the client ends this process."""
    connection.send(os.getpid())
    log, flags = connection.recv()
    with log.open("w") as file:
        os.dup2(file.fileno(), sys.stdout.fileno())
        os.dup2(file.fileno(), sys.stderr.fileno())
    faulthandler.enable()

    # Hearth's native module has threads, which a fork would lose.
    from .engine import Engine

    patches.patch_hearth()
    engine = Engine(flags)
    while True:
        method, arguments = connection.recv()
        connection.send(getattr(engine, method)(*arguments))


def main(socket: str, compute_capability: str, memory_bytes: str) -> None:
    listener = Listener(socket)
    control_driver("NativeKernel")
    control_driver("ComputeCapability", int(compute_capability))
    control_driver("LeaveFreeBytes", int(memory_bytes))
    gc.disable()
    patches.patch_vllm()
    # vLLM collects garbage several times during its start, which would scan and copy all imported objects.
    gc.freeze()
    gc.unfreeze = patches.do_nothing
    gc.enable()
    while True:
        with listener.accept() as connection:
            if os.fork() == 0:
                try:
                    run_engine(connection)
                except BaseException:
                    traceback.print_exc()
                os._exit(1)


main(*sys.argv[1:])
