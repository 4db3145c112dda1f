"""The `hearth` logger, which forwards native library events to the engine's log.

The native library never takes the GIL to log. It sends each event as a datagram, which a reader thread in this module
receives.
"""

import atexit
import logging
import socket
import threading
from contextlib import suppress

log = logging.getLogger("hearth")

EVENT_BYTES_MAX = 8 << 10
"""Longest event of the native library."""
EXIT_SECONDS_MAX = 1
"""How long the exit of the interpreter waits for events that are not logged yet."""
LEVELS = {"ERROR": logging.ERROR, "WARN": logging.WARNING, "INFO": logging.INFO}


def join_logger(name: str) -> None:
    """Makes `hearth` a child of an engine's logger, so that its lines have the engine's level, format and destination.

    vLLM configures only its own logger. Python would drop Hearth's `INFO` lines, and print its warnings
    without a time or a level.
    """
    log.parent = logging.getLogger(name)
    # A configuration of the engine's log disables all other loggers that exist by then.
    log.disabled = False
    # This clears the levels that the logger has cached from its previous parent.
    log.setLevel(log.level)


def prefix_levels() -> None:
    """Prefixes each `hearth` log line with its level, for an engine whose log format omits levels."""
    log.addFilter(_prefix_level)


def _prefix_level(record: logging.LogRecord) -> bool:
    """Prefixes a record's message with its level name. As a logger filter, it returns true to keep the record."""
    record.msg = f"{record.levelname}: {record.msg}"
    return True


def start_reader(descriptor: int) -> None:
    """Starts the thread that logs events from a datagram socket. The native library calls this once per process."""
    events = socket.socket(fileno=descriptor)
    # The application may have set a default timeout for all sockets.
    events.settimeout(None)
    # The interpreter joins other threads before it runs `atexit`, so only a daemon can be stopped there.
    reader = threading.Thread(target=_read_events, args=(events,), name="hearth-log", daemon=True)
    reader.start()
    atexit.register(_stop_reader, reader, events)


def _stop_reader(reader: threading.Thread, events: socket.socket) -> None:
    """Stops the reader thread when the interpreter exits, after the thread has logged the remaining events.

    A running thread could hold an output stream's lock during interpreter shutdown.
    """
    # A forked process inherits this function and shares the socket with its parent, but does not have the thread.
    if not reader.is_alive():
        return
    # The reader still receives the queued events, and then an empty one, which ends its loop.
    events.shutdown(socket.SHUT_RD)
    reader.join(EXIT_SECONDS_MAX)


def _read_events(events: socket.socket) -> None:
    """Logs the events of the socket until `_stop_reader` shuts it down."""
    while event := events.recv(EVENT_BYTES_MAX):
        # An error in one handler must not stop logging.
        with suppress(Exception):
            _log_event(event.decode(errors="replace"))


def _log_event(event: str) -> None:
    """Passes one event of the native library to the logger. Its fields are separated by tabs."""
    level_name, seconds, file, line, text = event.split("\t", 4)
    level = LEVELS[level_name]
    # `log.handle` does not check the logger's level.
    if not log.isEnabledFor(level):
        return

    record = log.makeRecord(log.name, level, file, int(line), text, args=(), exc_info=None)
    # The line has the time of the event, even if this thread has waited for the interpreter.
    record.created = float(seconds)
    record.msecs = (record.created % 1) * 1_000
    log.handle(record)
