"""Sessions that grow and move between engines, and the router's prediction for each of their requests."""

import random
from dataclasses import dataclass, field

from deployment import BLOCK_TOKENS, INSTANCES, MODEL, Deployment, count_tokens_from

SESSION_COUNT = 18
"""The sessions together are larger than the node, and several times as large as the cache of an engine."""
FIRST_TURN_TOKENS = 600, 900
"""Even the first turn has several segments, so that a wrong prediction is wrong by more than the tolerance."""
TURN_TOKENS = 50, 300
SESSION_TOKENS_MAX = 2_000
ANSWER_TOKENS = 8
CONTINUED_SHARE = 0.35
"""Part of the requests that continue the session of the previous request."""
MOVED_SHARE = 0.25
"""Part of the requests that go to another engine than the previous one of their session."""
TEXT_TOKEN_IDS = range(3, 259)


@dataclass
class Session:
    instance: str
    tokens: list[int] = field(default_factory=list)


@dataclass
class Turn:
    """One request. All lengths are in tokens from the start of its prompt."""

    instance: str
    prompt: int
    history: int
    """The part of the prompt that an engine has computed in earlier turns."""
    predicted_own: int
    """What the router finds in the engine's own cache, from its events."""
    predicted_stored: int
    """What the router finds in the store, from the directory."""
    planned: int
    """What a placement on this engine would not compute."""
    cached: int
    """The engine's `cached_tokens`."""
    loaded: int
    """The part of `cached` that the engine counts as an external transfer."""

    @property
    def predicted(self) -> int:
        return max(self.predicted_own, self.predicted_stored)

    @property
    def own(self) -> int:
        """The part of `cached` that was in the engine's own cache."""
        return self.cached - self.loaded


class Sessions:
    """Sends one request at a time. It never waits for saves or events, because the client of an engine cannot."""

    def __init__(self, deployment: Deployment, seed: int) -> None:
        self._deployment = deployment
        self._random = random.Random(seed)
        self._sessions = [Session(self._random.choice(INSTANCES)) for _ in range(SESSION_COUNT)]
        self._latest = self._sessions[0]
        self.turns: list[Turn] = []

    def run(self, request_count: int) -> None:
        """Sends the next turns of random sessions."""
        for _ in range(request_count):
            session = self._latest
            if self._random.random() >= CONTINUED_SHARE:
                session = self._random.choice(self._sessions)
            if self._random.random() < MOVED_SHARE:
                session.instance = self._random.choice([other for other in INSTANCES if other != session.instance])
            self._send_turn(session)

    def continue_latest(self, instance: str) -> None:
        """Sends the next turn of the latest session to the given engine."""
        self._latest.instance = instance
        self._send_turn(self._latest)

    def _send_turn(self, session: Session) -> None:
        if len(session.tokens) > SESSION_TOKENS_MAX:
            session.tokens = []
        tokens_min, tokens_max = TURN_TOKENS if session.tokens else FIRST_TURN_TOKENS
        new_tokens = self._random.randint(tokens_min, tokens_max)
        prompt = session.tokens + self._random.choices(TEXT_TOKEN_IDS, k=new_tokens)
        server = self._deployment.servers[session.instance]
        loaded_before = count_tokens_from(server, "hearth_tokens")

        chain = {"model": MODEL, "token_ids": prompt}
        placed = self._deployment.post("v1/place", chain=chain, instances=[session.instance], dry_run=True)
        found = self._deployment.node.lookup(MODEL, prompt)
        (worker,) = (worker for worker in found["workers"] if worker["instance"] == session.instance)
        answer = server.complete(prompt, max_tokens=ANSWER_TOKENS)

        turn = Turn(
            instance=session.instance,
            prompt=len(prompt),
            history=len(session.tokens),
            predicted_own=worker["gpu_blocks"] * BLOCK_TOKENS,
            predicted_stored=worker["stored_blocks"] * BLOCK_TOKENS,
            planned=placed["plan"]["cached_tokens"],
            cached=answer.cached_tokens,
            loaded=count_tokens_from(server, "hearth_tokens") - loaded_before,
        )
        self.turns.append(turn)
        session.tokens = prompt + answer.tokens
        self._latest = session
