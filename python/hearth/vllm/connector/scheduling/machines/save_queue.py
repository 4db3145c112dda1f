"""The order in which a request's segments are saved. Pure."""

from dataclasses import dataclass, field


@dataclass
class SaveQueue:
    """One request's segments to save. Each is passed to the workers once it is computed, and again if a worker had no staging
    memory for it.
    """

    end: int
    """End of the segments that were passed to the workers or that the engine had before."""
    skipped: dict[int, int] = field(default_factory=dict)
    """The skipped segment runs, as a map from each run's end to its start."""

    def take(self, computed: int, retried_segments_max: int) -> list[tuple[int, int]]:
        """Takes the segment runs to save in a step after which `computed` segments are computed. Returns each run's start and
        end.

        Up to `retried_segments_max` skipped segments come first. New segments follow only if no skipped ones remain, because a
        segment is useless without those before it.
        """
        runs = self._take_skipped(computed, retried_segments_max)
        if computed <= self.end:
            return runs

        if self.skipped:
            # The new segments wait too. They extend the skipped run that ends at their start, if there is one.
            first = self.skipped.pop(self.end, self.end)
            self.skipped[computed] = first
        else:
            runs.append((self.end, computed))
        self.end = computed
        return runs

    def put_back(self, first: int, end: int) -> None:
        """Queues the segments from `first` to `end` for a later step, because a worker has skipped them or the store has lost
        them.
        """
        # If a run with this end is queued already, the longer of the two includes the other.
        self.skipped[end] = min(first, self.skipped.get(end, first))

    def _take_skipped(self, computed: int, retried_segments_max: int) -> list[tuple[int, int]]:
        """Removes up to `retried_segments_max` skipped segments from the queue, the earliest first.

        Returns each run's start and end. Only runs within the first `computed` segments are taken.
        """
        runs = []
        for end, first in sorted(self.skipped.items()):
            # vLLM frees the pages of a request that it preempts. The run has to wait until it has been computed again.
            if end > computed:
                continue
            taken_end = min(end, first + retried_segments_max)
            # The limit is used up.
            if taken_end <= first:
                continue
            runs.append((first, taken_end))
            retried_segments_max -= taken_end - first
            del self.skipped[end]
            # The rest of the run waits for a later step.
            if taken_end < end:
                self.skipped[end] = taken_end
        return runs
