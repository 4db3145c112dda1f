"""Virtual time for the threads of nine modelled processes: eight ranks and the scheduler.

One thread runs at a time, until it waits. Then the thread with the earliest virtual time continues. Processes overlap in
virtual time, but the threads of one process do not, because they share the interpreter's lock.
"""

import _thread
import ctypes
import heapq
import os
import queue
import select
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import count
from math import inf
from typing import NamedTuple

RANKS = 8
SCHEDULER = RANKS
"""The process of the scheduler. The process of a rank has the number of that rank."""
DRIVER_SECONDS = 4e-6
"""The time that the CUDA driver takes in the calling thread for a kernel or a copy."""
PYTORCH_SECONDS = 16e-6
"""The time that Python and PyTorch take for a kernel or a copy, if the clock does not measure CPU time."""


class Counters(ctypes.Structure):
    """The counters of a GPU in `cuda_runtime.c`. A load is a large copy from the host."""

    _NAMES = "compute_launches", "pinned_allocations", "loaded_bytes", "first_load_at", "last_load_at"
    _fields_ = [(name, ctypes.c_double) for name in _NAMES]


runtime = ctypes.PyDLL(None)
runtime.model_now.restype = runtime.model_compute_idle_at.restype = ctypes.c_double
runtime.model_forward.argtypes = [ctypes.c_double]
runtime.model_resume.argtypes = [ctypes.c_int, ctypes.c_double, ctypes.c_int]
counters = (Counters * RANKS).in_dll(runtime, "model_counters")
contexts = (ctypes.c_bool * RANKS * (RANKS + 1)).in_dll(runtime, "model_contexts")
now = runtime.model_now


def never() -> bool:
    """The condition of a thread that waits only for a time."""
    return False


class Timer(NamedTuple):
    """A function to call at a virtual time. Timers with equal times run in the order of their numbers."""

    due_at: float
    number: int
    function: Callable[[], None]


@dataclass(eq=False)
class VirtualThread:
    """A thread that continues at `wake_at`, or earlier once `is_ready` returns true."""

    process: int
    counts_cpu: bool = False
    wake_at: float = 0
    is_ready: Callable[[], object] = never
    turn: _thread.LockType = field(default_factory=_thread.allocate_lock)
    """The lock on which the thread blocks while other threads run."""

    def __post_init__(self) -> None:
        self.turn.acquire()


class Clock:
    """Runs threads and timers in the order of virtual time."""

    def __init__(self) -> None:
        self.running = VirtualThread(SCHEDULER)
        self._threads = [self.running]
        self._busy_until = [0.0] * (RANKS + 1)
        self._timers: list[Timer] = []
        self._timer_ids = count()
        self._measures_cpu = False
        self._sleep_until = ctypes.CFUNCTYPE(None, ctypes.c_double)(lambda at: self.sleep(at - now()))

    def install(self, *, measures_cpu: bool) -> None:
        """Moves the threads, locks and waits of Python and of CUDA to virtual time.

        With `measures_cpu`, the connector's CPU time advances the clock. Otherwise results do not depend on the machine.
        """
        self._measures_cpu = measures_cpu
        launch_seconds = DRIVER_SECONDS
        if not measures_cpu:
            launch_seconds += PYTORCH_SECONDS
        ctypes.c_double.in_dll(runtime, "model_launch_seconds").value = launch_seconds
        ctypes.c_void_p.in_dll(runtime, "model_sleep_until").value = ctypes.cast(self._sleep_until, ctypes.c_void_p).value

        def start(thread: threading.Thread) -> None:
            thread.is_alive = self.spawn(thread.run, self.running.process, counts_cpu=True)
            thread.join = lambda timeout=None: self.wait(lambda: not thread.is_alive(), timeout)

        time.monotonic = now
        time.sleep = self.sleep
        select.poll = VirtualPoll
        threading.Thread.start = start
        # Conditions, semaphores and this form of the queue are built on these locks.
        threading.Lock = threading._allocate_lock = VirtualLock
        threading.RLock = threading._PyRLock
        queue.SimpleQueue = queue._PySimpleQueue
        threading._time = now

    def spawn(self, function: Callable[[], None], process: int, *, counts_cpu: bool = False) -> Callable[[], bool]:
        """Starts a thread in a process, and returns a function that reports whether the thread is alive."""
        thread = VirtualThread(process, counts_cpu=counts_cpu and self._measures_cpu, wake_at=now())

        def run() -> None:
            self._await_turn(thread)
            try:
                function()
            except BaseException:
                traceback.print_exc()
                os._exit(1)
            self._threads.remove(thread)
            self._pass_turn()

        self._threads.append(thread)
        _thread.start_new_thread(run, ())
        return lambda: thread in self._threads

    def wait(self, is_ready: Callable[[], object], timeout: float | None = None) -> bool:
        """Waits until `is_ready` returns true, for at most `timeout` seconds. Returns whether it does."""
        deadline = inf if timeout is None else now() + timeout
        while not is_ready():
            if now() >= deadline:
                return False
            self._block(is_ready, deadline)
        return True

    def sleep(self, seconds: float) -> None:
        """Waits for `seconds`. Even without a delay, all threads with an earlier time run first."""
        self._block(never, now() + max(0, seconds))

    def call_at(self, at: float, function: Callable[[], None]) -> None:
        """Calls a function, which must not wait, at a virtual time."""
        heapq.heappush(self._timers, Timer(at, next(self._timer_ids), function))

    @contextmanager
    def counting_cpu(self, *, counts_cpu: bool) -> Iterator[None]:
        """Sets whether the CPU time of this thread advances the clock. The time of the model's own code must not."""
        thread = self.running
        previous = thread.counts_cpu
        thread.counts_cpu = counts_cpu and self._measures_cpu
        runtime.model_resume(thread.process, now(), thread.counts_cpu)
        yield
        thread.counts_cpu = previous
        runtime.model_resume(thread.process, now(), previous)

    def _block(self, is_ready: Callable[[], object], wake_at: float) -> None:
        """Lets other threads run until `wake_at`, or until `is_ready` returns true."""
        thread = self.running
        thread.is_ready = is_ready
        thread.wake_at = wake_at
        self._pass_turn()
        self._await_turn(thread)

    def _pass_turn(self) -> None:
        """Calls the timers that are due before any thread can continue, and then wakes the earliest thread."""
        at = now()
        self._busy_until[self.running.process] = at
        while True:
            for thread in self._threads:
                if thread.wake_at > at and thread.is_ready():
                    thread.wake_at = at
            earliest = min(self._threads, key=lambda thread: (self._start_of(thread), thread.wake_at))
            if not self._timers or self._timers[0].due_at > self._start_of(earliest):
                break
            # The timer may make another thread ready, so the choice is repeated.
            timer = heapq.heappop(self._timers)
            at = timer.due_at
            timer.function()
        assert earliest.wake_at < inf, "all threads wait without a timeout"
        earliest.turn.release()

    def _await_turn(self, thread: VirtualThread) -> None:
        thread.turn.acquire()
        self.running = thread
        runtime.model_resume(thread.process, self._start_of(thread), thread.counts_cpu)

    def _start_of(self, thread: VirtualThread) -> float:
        """Returns when a thread can continue: after its wait, and after the other threads of its process."""
        return max(thread.wake_at, self._busy_until[thread.process])


clock = Clock()


class VirtualLock:
    """A `threading.Lock` that waits in virtual time."""

    _is_locked = False

    # The standard library passes these arguments by position.
    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:  # noqa: FBT001, FBT002
        if self._is_locked:
            if not blocking:
                return False
            is_released = clock.wait(lambda: not self._is_locked, None if timeout < 0 else timeout)
            if not is_released:
                return False
        self._is_locked = True
        return True

    def release(self, *_: object) -> None:
        self._is_locked = False

    __enter__ = acquire
    __exit__ = release


class VirtualPoll:
    """A `select.poll` that waits in virtual time."""

    _real_poll = select.poll

    def __init__(self) -> None:
        self._poll = self._real_poll()
        self.register = self._poll.register

    def poll(self, timeout_ms: float | None = None) -> list[tuple[int, int]]:
        if self._poll.poll(0):
            # The call releases the interpreter's lock even if it does not wait.
            clock.sleep(0)
        clock.wait(lambda: self._poll.poll(0), None if timeout_ms is None else timeout_ms / 1_000)
        return self._poll.poll(0)
