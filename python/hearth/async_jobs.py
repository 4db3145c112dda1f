"""Support for `await job` in asyncio, without a thread and without polling."""

import asyncio
from weakref import WeakKeyDictionary

from ._hearth import BlockResults, CompletionQueue, Job


class _Waiters:
    """The jobs that one event loop waits for."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._queue = CompletionQueue()
        self._futures: dict[Job, list[asyncio.Future[None]]] = {}
        loop.add_reader(self._queue.fileno(), self._wake)

    def add(self, job: Job, future: asyncio.Future[None]) -> None:
        """Completes a future when a job finishes. Several futures may wait for one job."""
        futures = self._futures.setdefault(job, [])
        futures.append(future)
        # One notification completes all futures of the job, so only the first future requests it.
        if len(futures) == 1:
            job.notify(self._queue)

    def _wake(self) -> None:
        """Completes the futures of all jobs that have finished. The event loop calls this when the queue's eventfd is
        readable.
        """
        for job in self._queue.drain():
            for future in self._futures.pop(job, ()):
                # The future of a cancelled wait is done already.
                if not future.done():
                    future.set_result(None)


_waiters: WeakKeyDictionary[asyncio.AbstractEventLoop, _Waiters] = WeakKeyDictionary()


async def wait_for_job(job: Job) -> BlockResults:
    """Waits until the job finishes. Cancelling the wait cancels the job, which returns the buffers to the caller."""
    if job.done():
        return job.result()

    loop = asyncio.get_running_loop()
    if loop not in _waiters:
        _waiters[loop] = _Waiters(loop)
    future = loop.create_future()
    _waiters[loop].add(job, future)
    try:
        await future
    except asyncio.CancelledError:
        job.cancel()
        raise
    return job.result()
