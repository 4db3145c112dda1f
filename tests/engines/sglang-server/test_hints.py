"""The promises of agents' hints with SGLang."""

from pathlib import Path

from deployment import with_long_deadlines
from hint_scenarios import HintScenarios
from server import ADMIN_KEY, Server


class TestHints(HintScenarios):
    engine_kind = "sglang"
    flush_path = "flush_cache"
    admin_key = ADMIN_KEY
    waits_for_other_engines = False
    requests_metric = "sglang:num_requests_total"

    @staticmethod
    def start_engine(model: Path, log: Path, flags: list[str]) -> Server:
        server = Server(model, log, *with_long_deadlines(flags), "--max-running-requests", "1")
        server.start()
        return server
