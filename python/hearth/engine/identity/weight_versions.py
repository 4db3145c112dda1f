"""A running engine's weights id, which changes when the weights are replaced (INV-SAME).

Each engine's adapter detects the changes and reports them here. Weights have one of three kinds of id: their checkpoint
digest, a name from the operator (a revision, or a version within a run), or a random id that no other engine has. A name may
be used twice, so its id includes the parameter checksum. A checkpoint id does not, so that engines with other shards or
kernels can share it; it is valid while the parameters have the checksums with which they were loaded.
"""

import logging
import os
from collections.abc import Callable
from concurrent.futures import Future, wait

from ..reports.causes import EngineProblem
from ..reports.reporter import EngineReporter
from ..settings import EngineSettings
from ..weights import ChangedWeightsError, Checkpoint, UnknownWeightsError, digest_of, run_in_background
from .checksums import Checksums, are_unchanged

log = logging.getLogger("hearth")

START_WAIT_SECONDS = 5
"""Maximum time that engine startup waits for checkpoint digests. Large models take many minutes on a new host, which would
exceed engine and probe timeouts.
"""
STILL_READING = EngineProblem(
    "off", "Hearth is still reading the model's files to identify its weights", "wait; the engine's log shows the progress"
)
UNREAD = "before the first step"
"""The substitute for a checksum that is not computed yet. No block is saved under it."""


class WeightVersions:
    """The id of an engine's current weights."""

    def __init__(self, settings: EngineSettings, identify: Callable[[], Checkpoint], path: str = "") -> None:
        """Determines the id of the weights with which the engine has started.

        `identify` returns the identity of the files at `path`, or raises `UnknownWeightsError`. In that case, the `revision`
        setting names the weights. Without that setting, or if the files have changed while the engine read them, the id is
        random.

        After `START_WAIT_SECONDS`, `identify` continues in the background. The engine must neither load nor save until
        `poll_identity` has returned true.
        """
        self._id = ""
        # Digest of the files that the engine has loaded last. It stays when the weights change in another way.
        self._files = ""
        # Whether `_id` is a version of the run, and whether there was such a version since files were last loaded.
        self._is_version = False
        self._has_versions = False
        # Without readable files, the path separates models with the same `revision`. Only its digest is used, because the path
        # may contain a secret.
        self.other_files = digest_of(path)
        """Digest of the first checkpoint's other files. They stay in effect when the weights are replaced."""
        # Number of changes so far.
        self._changes = 0
        self._run = settings.run
        self._version: str | None = None
        # The versions of the run so far, by `_files` at their time.
        self._used_versions: dict[str, set[str]] = {}
        self._tensors: frozenset[str] = frozenset()
        self.problem: EngineProblem | None = None
        """Why `id` is random, for the engine's reports; `None` if it is not."""
        self._has_warned = False
        # A new version only implies a change. This is the value of `_changes` after the last one, which shows whether a recorded
        # change explains the next one.
        self._changes_at_version = 0
        # Whether all tensors were last loaded from `_files`, and whether they still have the values of the last load.
        self._has_complete_files = False
        self._equals_loaded = True
        # The parameter checksums since the last change, and a digest of the first ones.
        self._checksums: Checksums | None = None
        self._checksum_digest = UNREAD
        self._revision = settings.revision

        identification = run_in_background(identify)
        # `None` once its result is applied.
        self._identification: Future[Checkpoint] | None = identification
        wait([identification], START_WAIT_SECONDS)
        if not self.poll_identity():
            log.warning("%s; this engine serves without the store until then", STILL_READING.cause)

    def poll_identity(self) -> bool:
        """Applies the first checkpoint's identity once it is known. Returns whether `id` and `other_files` are valid."""
        if self._identification and self._identification.done():
            self._finish_identification()
        return self._identification is None

    def report_identification(self, reporter: EngineReporter) -> None:
        """Reports the engine as off for as long as the first checkpoint is being read (INV-VISIBLE)."""
        if self._identification is None:
            return
        # An engine may have several checkpoints, such as a draft model's.
        topic = f"identification {id(self)}"
        reporter.set_problem(topic, STILL_READING)
        # An idle engine does not call `poll_identity`.
        self._identification.add_done_callback(lambda _: reporter.set_problem(topic, None))

    @property
    def id(self) -> str:
        """Blocks with equal ids were computed with equal weights."""
        if self.problem or (self._has_complete_files and self._equals_loaded):
            return self._name
        return f"{self._name} with parameters {self._checksum_digest}"

    @property
    def family(self) -> str:
        """An id that is stable across a run's versions and across unknown changes, but differs for unrelated models."""
        return digest_of([self.other_files, self._files, self._run if self._has_versions else ""])

    def record_checkpoint(self, identify: Callable[[], Checkpoint]) -> None:
        """Updates `id` after the running engine has successfully loaded weights from files.

        `identify` returns the identity of these files. If some model tensors are missing from them, the new id also depends
        on the previous one. If they cannot be identified, the id becomes random.
        """
        # The new id may depend on the first checkpoint.
        self._finish_identification()
        try:
            checkpoint = identify()
        except UnknownWeightsError as error:
            self.record_change(f"the new checkpoint cannot be identified, because {error}")
            # The parameters were last loaded from other files than `_files`, so only their checksum identifies them.
            self._has_complete_files = False
            return

        self._count_change()
        replaces_all_tensors = bool(self._tensors) and checkpoint.tensors >= self._tensors
        if replaces_all_tensors:
            self._set_id(checkpoint.weights, problem=None)
            self._files = checkpoint.weights
        else:
            # Engines accept a checkpoint without some tensors, and keep the former values of those.
            self._set_id(digest_of([self._name, checkpoint.weights]), self.problem)
            self._files = digest_of([self._files, checkpoint.weights])
        self._has_versions = False
        self._has_complete_files = replaces_all_tensors
        self._equals_loaded = True
        # The set stays empty if the first checkpoint's tensors are unknown, because no later checkpoint is then known to
        # replace them all.
        if self._tensors:
            self._tensors |= checkpoint.tensors

    def record_change(self, cause: str) -> None:
        """Gives the weights a random id, because they may have changed in an unknown way. `cause` is a clause for the log."""
        self._count_change()
        self._make_unknown(self._problem_of_change(cause))

    def record_version(self, version: str, *, has_new_tensors: bool = False) -> None:
        """Records the weight version, a name that a trainer gives to the weights after it has loaded them into the engine.

        With the `run` setting, a new version and the files last loaded determine `id`, so that the engines in that run share
        blocks again. Without it, a new version matters only if no change was recorded since the last version. Hearth has then
        missed an update, and the id becomes random.

        `has_new_tensors` is whether the version comes with a change that the caller has not recorded.
        """
        # A repeated version must not restore the run's id, because the weights may have changed since it was first set.
        if version != self._version:
            self._version = version
            if self._run:
                has_id_of_files = bool(self._files) and self._name == self._files
                self._use_run_version(version, equals_files=has_id_of_files and not has_new_tensors)
            elif self._changes == self._changes_at_version:
                self.record_change("the weight version was changed without an update that Hearth has seen")
        self._changes_at_version = self._changes

    def record_checksums(self, current: Checksums, loaded: Checksums | None) -> bool:
        """Records the parameter checksums, before the first step after startup, a version, a change or a reset.

        `loaded` are their checksums directly after startup or the last checkpoint, if they were computed then.

        Returns whether the parameters have changed although no change was recorded. The id is then random.
        """
        expected = self._checksums
        if expected is None and self._equals_loaded:
            expected = loaded
        has_changed = expected is not None and not are_unchanged(expected, current)
        if has_changed:
            self.record_change("the parameters have changed without an update that Hearth has seen")

        if self._checksums is None:
            self._checksums = {}
            self._checksum_digest = digest_of(current)
            self._equals_loaded = are_unchanged(loaded, current)
        self._checksums |= current
        return has_changed

    @property
    def _name(self) -> str:
        """The id without the checksum."""
        # A resumed run repeats its versions with other files. Their digest may become known only after the version.
        return f"{self._id} after {self._files}" if self._is_version else self._id

    def _count_change(self) -> None:
        """Records that the parameters may differ from all that are known so far."""
        self._changes += 1
        self._equals_loaded = False
        self._checksums = None
        self._checksum_digest = UNREAD

    def _use_run_version(self, version: str, *, equals_files: bool) -> None:
        """Names the weights by a version. `equals_files` is whether they are unchanged since they were loaded from files."""
        used_versions = self._used_versions.setdefault(self._files, set())
        if version not in used_versions:
            used_versions.add(version)
            self._count_change()
            self._set_id(f"version {digest_of([self._run, version])}", problem=None, is_version=True)
            self._has_versions = True
        elif not equals_files:
            # A trainer that has rolled back computes other weights under the same versions.
            self.record_change("the run has repeated an earlier weight version")

    def _finish_identification(self) -> None:
        """Waits for the first checkpoint's identity, and applies it. Weights that were replaced meanwhile keep their id."""
        identification = self._identification
        if identification is None:
            return
        try:
            checkpoint = identification.result()
        except UnknownWeightsError as error:
            if self._changes == 0:
                self._name_unidentified(error)
        else:
            self.other_files = checkpoint.other_files or self.other_files
            self._tensors = checkpoint.tensors
            self._files = checkpoint.weights
            self._has_complete_files = True
            self._used_versions[self._files] = self._used_versions.pop("", set())
            if self._changes == 0:
                self._id = checkpoint.weights
        self._identification = None

    def _name_unidentified(self, error: UnknownWeightsError) -> None:
        """Sets the id of the first weights, whose files cannot be identified."""
        cause = f"the model cannot be identified, because {error}"
        if isinstance(error, ChangedWeightsError):
            # `revision` does not name these weights, because the engine may have read a mixture of old and new files.
            self._make_unknown(EngineProblem("alone", cause, "restart the engine"))
        elif self._revision:
            self._id = f"revision {self._revision}"
        else:
            self._make_unknown(EngineProblem("alone", cause, 'set "revision" to name them'))

    def _problem_of_change(self, cause: str) -> EngineProblem:
        fix = "set a new weight version after each update"
        if not self._run:
            fix = f'set "run", and {fix}'
        return EngineProblem("alone", cause, fix)

    def _make_unknown(self, problem: EngineProblem) -> None:
        """Gives the weights a new random id."""
        # The first cause remains, because later ones may only follow from it.
        self._set_id(_random_id(), self.problem or problem)
        self._warn_once(problem)

    def _set_id(self, weights_id: str, problem: EngineProblem | None, *, is_version: bool = False) -> None:
        self._id = weights_id
        self.problem = problem
        self._is_version = is_version

    def _warn_once(self, problem: EngineProblem) -> None:
        if not self._has_warned:
            self._has_warned = True
            log.warning(
                "%s; while its weights are unknown, this engine shares no blocks with others: %s", problem.cause, problem.fix
            )


def _random_id() -> str:
    return f"unknown {os.urandom(16).hex()}"
