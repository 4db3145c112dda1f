"""Order in which the segments of a request are saved. Pure."""

from dataclasses import dataclass, field


@dataclass
class SaveQueue:
    """The segments of one request to save. Each is passed to the workers once it is computed, and again if a worker had
    no staging memory for it.
    """

    end: int
    """End of the segments that were passed to the workers or that the engine had before."""
    skipped: dict[int, int] = field(default_factory=dict)
    """The start of each run of skipped segments, by its end."""

    def take(self, computed: int, free_segments: int) -> list[tuple[int, int]]:
        """Returns the runs of segments to save in a step after which `computed` segments are computed.

        Skipped segments come first, as far as `free_segments` allows, and new segments only after them, because a segment is
        useless without those before it.
        """
        runs = []
        for end, first in sorted(self.skipped.items()):
            last = min(end, first + free_segments)
            # A preempted request is computed again, and has fewer pages until then.
            if end <= computed and first < last:
                runs.append((first, last))
                free_segments -= last - first
                del self.skipped[end]
                if last < end:
                    self.skipped[end] = last
        if self.end < computed:
            if self.skipped:
                self.skipped[computed] = self.skipped.pop(self.end, self.end)
            else:
                runs.append((self.end, computed))
            self.end = computed
        return runs

    def put_back(self, first: int, end: int) -> None:
        """Records a run that the workers skipped."""
        self.skipped[end] = min(first, self.skipped.get(end, first))
