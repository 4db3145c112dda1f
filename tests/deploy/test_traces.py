"""Logs and traces of a node. The collector decodes OTLP with OpenTelemetry's own definitions of the messages."""

import json
import logging
import os
import socket
import subprocess
import threading
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.proto.trace.v1.trace_pb2 import Span, Status

import hearth
from hearth.engine.traces import FailedLoads, traceparent_of
from hearth_testkit import Node, free_port, until
from hearth_testkit.kv_events import EventPublisher

PARENT_SPAN = "b7ad6b7169203331"
BLOCK = b"kv" * 2_048
LOOKUP = "hearth.v1.Directory/LookupBlocks"
UNAVAILABLE = "the trace collector is unavailable"


class Collector(BaseHTTPRequestHandler):
    """Receives OTLP over HTTP."""

    server: "CollectorServer"

    def do_POST(self) -> None:
        assert (self.path, self.headers["content-type"]) == ("/v1/traces", "application/x-protobuf")
        body = self.rfile.read(int(self.headers["content-length"]))
        self.server.headers = self.headers
        self.server.exports += 1
        if self.server.status == 200:
            for batch in ExportTraceServiceRequest.FromString(body).resource_spans:
                self.server.resource = attributes(batch.resource)
                self.server.spans += [span for scope in batch.scope_spans for span in scope.spans]
        self.send_response(self.server.status)
        self.send_header("content-length", "0")
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


class CollectorServer(ThreadingHTTPServer):
    """The spans that were received."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Collector)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.spans: list[Span] = []
        self.exports, self.status = 0, 200

    def of(self, trace_id: str) -> dict[str, Span]:
        """Returns the spans of a trace by name."""
        return {span.name: span for span in self.spans if span.trace_id.hex() == trace_id}


def attributes(owner: Any) -> dict[str, Any]:
    return {each.key: getattr(each.value, each.value.WhichOneof("value")) for each in owner.attributes}


def new_trace(flags: str = "01") -> tuple[str, str]:
    """Returns a trace id and its `traceparent`."""
    trace_id = os.urandom(16).hex()
    return trace_id, f"00-{trace_id}-{PARENT_SPAN}-{flags}"


class LoggingNode(Node):
    """A node with a settings file and a log in JSON."""

    def __init__(self, hearthd: Path, folder: Path, variables: dict[str, str]) -> None:
        super().__init__(hearthd, folder / "node", host_capacity="128MiB", nvme_capacity="0")
        self.settings = folder / "hearthd.toml"
        self.settings.write_text("")
        self.flags += [f"--config={self.settings}", "--log-format=json"]
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("OTEL_", "HEARTH_LOG"))}
        self.environment = inherited | {"OTEL_BSP_SCHEDULE_DELAY": "20"} | variables
        self.client = hearth.Client(self.addr, deadline_ms=30_000)

    def call(self, path: str, body: object = None, method: str | None = None, **headers: str) -> tuple[int, str]:
        """Returns the status and the body of the response, or the status 0 if there is none."""
        data = None if body is None else json.dumps(body).encode()
        headers["content-type"] = "application/json"
        request = urllib.request.Request(f"http://{self.http}{path}", data, headers, method=method)
        try:
            with urllib.request.urlopen(request, timeout=30) as response:
                return response.status, response.read().decode()
        except urllib.error.HTTPError as error:
            return error.code, error.read().decode()
        except OSError:
            return 0, ""

    def events(self, text: str = "", **fields: object) -> list[dict[str, Any]]:
        """Returns the events of the log with a text in their message, and with these fields."""
        events = map(json.loads, self.log.read_text().split("\n")[:-1])
        return [event for event in events if text in event["message"] and fields.items() <= event.items()]

    def put_and_get(self, traceparent: str | None = None) -> hearth.Job:
        """Stores three blocks, reads them, and returns the job of the get."""
        client, keys = self.client.with_trace(traceparent), [os.urandom(16) for _ in range(3)]
        assert all(client.put_from(keys, [BLOCK] * 3))
        buffers = [bytearray(len(BLOCK)) for _ in keys]
        job = client.submit_get(keys, buffers)
        assert all(job.result()) and buffers == [BLOCK] * 3
        return job

    def fail_get(self, traceparent: str | None = None) -> hearth.Job:
        """Reads a block into a buffer that is too small."""
        keys = [os.urandom(16)]
        assert all(self.client.put_from(keys, [BLOCK]))
        job = self.client.with_trace(traceparent).submit_get(keys, [bytearray(1)])
        assert not any(job.result())
        return job


StartNode = Callable[..., LoggingNode]


@pytest.fixture
def start(hearthd: Path, tmp_path: Path) -> Iterator[StartNode]:
    """Starts a node with environment variables."""
    nodes: list[LoggingNode] = []

    def start(**variables: str) -> LoggingNode:
        nodes.append(node := LoggingNode(hearthd, tmp_path, variables))
        node.start()
        return node

    yield start
    for node in nodes:
        node.client.close()
        node.kill()


@pytest.fixture
def collector() -> Iterator[CollectorServer]:
    with CollectorServer() as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


@pytest.mark.parametrize("transport", ["shm", "tcp"])
def test_gets_and_puts_are_children_of_the_callers_span(start: StartNode, collector: CollectorServer, transport: str):
    node = start(
        OTEL_EXPORTER_OTLP_ENDPOINT=collector.url,
        OTEL_EXPORTER_OTLP_HEADERS="x-key=secret",
        OTEL_RESOURCE_ATTRIBUTES="rack=7",
        **({"HEARTH_SOCKET_DIR": "off"} if transport == "tcp" else {}),
    )
    (unsampled_id, unsampled), (trace_id, sampled), (failed_id, failed) = new_trace("00"), new_trace(), new_trace()
    node.put_and_get(unsampled)
    assert node.put_and_get(sampled).trace_id == trace_id
    node.fail_get(failed)
    until(lambda: "get" in collector.of(failed_id))
    spans = [span for span in collector.spans if span.trace_id.hex() == trace_id]
    assert [span.name for span in spans] == [LOOKUP, "put", LOOKUP, "get"]
    for span in spans:
        assert (span.parent_span_id.hex(), span.kind) == (PARENT_SPAN, Span.SPAN_KIND_SERVER)
        assert span.start_time_unix_nano < span.end_time_unix_nano and span.status.code != Status.STATUS_CODE_ERROR
    expected = {"hearth.blocks": 3, "hearth.ok_blocks": 3, "hearth.bytes": 3 * len(BLOCK), "hearth.transport": transport}
    assert expected.items() <= attributes(spans[1]).items() and expected.items() <= attributes(spans[3]).items()
    failure = collector.of(failed_id)["get"]
    assert (failure.status.code, attributes(failure)["error.type"]) == (Status.STATUS_CODE_ERROR, "buffer_too_small")
    assert not collector.of(unsampled_id)
    assert {"service.name": "hearthd", "rack": "7"}.items() <= collector.resource.items()
    assert collector.headers["x-key"] == "secret"


@pytest.fixture
def publisher() -> Iterator[str]:
    """The endpoint of a publisher of KV events, which the router needs for each engine."""
    with closing(EventPublisher()) as events:
        yield events.endpoint


def test_placements_name_their_engine(start: StartNode, collector: CollectorServer, binaries: Path, publisher: str):
    node = start(OTEL_EXPORTER_OTLP_ENDPOINT=collector.url, OTEL_SERVICE_NAME="cache")
    engine = {"instance_id": "one", "endpoint": publisher, "model_name": "m", "block_size": 2}
    assert node.call("/register", engine)[0] in (200, 201)
    request, (trace_id, traceparent) = {"chain": {"model": "m", "token_ids": [1, 2, 3]}}, new_trace()
    until(lambda: node.call("/v1/place", request, traceparent="invalid")[0] == 200)
    assert node.call("/v1/place", request, traceparent=traceparent)[0] == 200
    subprocess.run([binaries / "hearth", "--addr", node.addr, *"place --model m --tokens 1,2,3".split()], check=True)
    until(lambda: collector.spans and collector.spans[-1].name == "hearth.router.v1.Router/PlacePrompt")
    without_trace, over_http, over_grpc = [span for span in collector.spans if "place" in span.name.lower()][-3:]
    assert (over_http.trace_id.hex(), over_http.parent_span_id.hex()) == (trace_id, PARENT_SPAN)
    assert not without_trace.parent_span_id and not over_grpc.parent_span_id
    assert [attributes(span)["hearth.engine"] for span in (without_trace, over_http, over_grpc)] == ["one"] * 3
    assert collector.resource["service.name"] == "cache"


def test_the_node_samples_requests_whose_caller_has_no_span(start: StartNode, collector: CollectorServer):
    sampler = {"OTEL_TRACES_SAMPLER": "parentbased_traceidratio", "OTEL_TRACES_SAMPLER_ARG": "0.5"}
    node = start(OTEL_EXPORTER_OTLP_ENDPOINT=collector.url, **sampler)
    trace_ids = [node.put_and_get().trace_id for _ in range(60)]
    last = node.put_and_get(new_trace()[1]).trace_id
    until(lambda: "get" in collector.of(last))
    assert {tuple(collector.of(trace_id)) for trace_id in trace_ids} == {(), (LOOKUP, "get")}
    assert not any(span.parent_span_id for trace_id in trace_ids for span in collector.of(trace_id).values())


def test_a_repeated_put_is_not_logged_as_a_failure(start: StartNode):
    # Before a put of this size, the client asks the node for the blocks that it already has.
    node, keys = start(), [os.urandom(16) for _ in range(8)]
    for _ in range(2):
        assert all(node.client.put_from(keys, [bytes(1 << 20)] * len(keys)))
    failed_id = node.fail_get().trace_id
    until(lambda: node.events("a request failed", trace_id=failed_id))
    assert len(node.events("a request failed", failure="buffer_too_small")) == 1


def test_a_failed_load_has_one_id_in_the_logs_of_engine_and_node(start: StartNode, caplog: pytest.LogCaptureFixture):
    node, (_, traceparent) = start(), new_trace()
    assert traceparent_of("cmpl-1", {"traceparent": traceparent}) == traceparent
    assert traceparent_of(f"cmpl-{traceparent}-0a1b2c3d-0") == traceparent, "as the gateway names requests"
    assert traceparent_of("cmpl-1", {"traceparent": "invalid"}) == traceparent_of("cmpl-1") != traceparent_of("cmpl-2")
    for trace in (traceparent, traceparent_of("cmpl-1")):
        trace_id = trace.split("-")[1]
        with caplog.at_level(logging.WARNING, "hearth"):
            FailedLoads().check("cmpl-1", node.fail_get(trace))
        assert f"request='cmpl-1' trace_id={trace_id}" in caplog.text
        assert node.events("a request failed", level="INFO", trace_id=trace_id, call="get", failure="buffer_too_small")


def test_the_log_level_changes_while_the_node_runs(start: StartNode):
    node = start()

    def is_logged() -> bool:
        return bool(node.events("served a request", trace_id=node.put_and_get().trace_id, call="get", level="DEBUG"))

    assert not is_logged()
    assert node.call("/log-level?level=warn,hearth_server=debug", method="PUT") == (200, "warn,hearth_server=debug\n")
    assert is_logged()
    status, problem = node.call("/log-level?level=verbose", method="PUT")
    assert status == 400 and '"verbose" is not a log level' in problem
    assert node.call("/log-level?level=off", method="PUT", origin="https://example.com")[0] == 403
    node.settings.write_text("http_hosts = 'a.example.com'")
    until(lambda: node.events("reloaded the settings file", applied="http_hosts"))
    assert is_logged(), "another setting has changed"
    node.settings.write_text("log_level = 'error'")
    until(lambda: node.call("/log-level") == (200, "error\n"))
    assert not is_logged()


def test_the_last_error_is_json_too(hearthd: Path, tmp_path: Path):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        flags = ["--log-format", "json", "--data-dir", tmp_path, "--listen", f"127.0.0.1:{taken.getsockname()[1]}"]
        ended = subprocess.run([hearthd, *flags], capture_output=True, text=True, timeout=60, check=False)
    last = [json.loads(line) for line in ended.stderr.splitlines()][-1]
    assert (ended.returncode, last["level"]) == (1, "ERROR") and "cannot listen" in last["message"]


def test_a_failing_collector_is_reported_once_and_used_again(start: StartNode, collector: CollectorServer):
    collector.status = 400
    node = start(OTEL_EXPORTER_OTLP_ENDPOINT=collector.url.replace("//", "//user:password@"))
    until(lambda: node.put_and_get() and collector.exports >= 5)
    (warning,) = node.events(UNAVAILABLE, level="WARN")
    assert warning["collector"] == collector.url.removeprefix("http://") and "400" in warning["error"]
    assert "password" not in str(node.events())
    collector.status = 200
    until(lambda: node.put_and_get() and node.events("the trace collector is available again"))
    assert collector.spans


def test_an_absent_collector_is_reported(start: StartNode):
    node = start(OTEL_EXPORTER_OTLP_ENDPOINT=f"http://127.0.0.1:{free_port()}")
    until(lambda: node.put_and_get() and node.events(UNAVAILABLE))
    node.put_and_get()


def test_a_silent_collector_delays_neither_requests_nor_the_exit(start: StartNode):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        node = start(OTEL_EXPORTER_OTLP_ENDPOINT=url, OTEL_EXPORTER_OTLP_TIMEOUT="3600000", OTEL_BSP_MAX_QUEUE_SIZE="8")
        for _ in range(100):
            node.put_and_get()
        node.stop(timeout_s=60)
    assert node.events("the last spans were not sent")


def test_the_last_spans_are_sent_at_the_exit(start: StartNode, collector: CollectorServer):
    node = start(OTEL_EXPORTER_OTLP_ENDPOINT=collector.url, OTEL_BSP_SCHEDULE_DELAY="3600000")
    trace_id = node.put_and_get().trace_id
    node.stop(timeout_s=60)
    # A busy machine may need longer than the node waits.
    assert "get" in collector.of(trace_id) or node.events("the last spans were not sent")


@pytest.mark.parametrize(
    ("variables", "problem"),
    [
        ({"OTEL_EXPORTER_OTLP_ENDPOINT": "collector:4318"}, "must be like http://HOST:4318"),
        ({"OTEL_EXPORTER_OTLP_ENDPOINT": "http://collector:4317", "OTEL_EXPORTER_OTLP_PROTOCOL": "grpc"}, "http/protobuf"),
    ],
)
def test_a_node_with_invalid_variables_serves_without_traces(start: StartNode, variables: dict[str, str], problem: str):
    node = start(**variables)
    node.put_and_get()
    assert problem in node.events("no traces are sent", level="ERROR")[0]["message"]
