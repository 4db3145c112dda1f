"""Order in which the blocks of a request are saved. Pure."""

from dataclasses import dataclass, field


@dataclass
class SaveQueue:
    """The blocks of one request to save. Each is passed to the workers once it is computed, and again if a worker had
    no staging memory for it.
    """

    end: int
    """End of the blocks that were passed to the workers or that the engine had before."""
    skipped: dict[int, int] = field(default_factory=dict)
    """The start of each run of skipped blocks, by its end."""

    def take(self, computed: int, free_blocks: int) -> list[tuple[int, int]]:
        """Returns the runs of blocks to save in a step after which `computed` blocks are computed.

        Skipped blocks come first, as far as `free_blocks` allows, and new blocks only after them, because a block is
        useless without those before it.
        """
        runs = []
        for end, first in sorted(self.skipped.items()):
            last = min(end, first + free_blocks)
            # A preempted request is computed again, and has fewer pages until then.
            if end <= computed and first < last:
                runs.append((first, last))
                free_blocks -= last - first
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
