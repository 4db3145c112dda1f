"""The mounted directory that adds Hearth to an unchanged engine. The engine here is a script that prints what it has received.

`tests/kubernetes` runs real engines in this way.
"""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import hearth

SOURCE = Path(__file__).parents[1]
ENGINE = """
import importlib.util, json, os, sys
found = {name: getattr(importlib.util.find_spec(name), "origin", None) for name in ("hearth", "packages")}
print(json.dumps({"arguments": sys.argv[1:], "variables": dict(os.environ), "path": sys.path, **found}))
"""
SERVE = ["serve", "/models/hearth.vllm-tuned", "--port", "9"]
WITHOUT_HEARTH = "hearth: warning: the engine starts without Hearth, because "


class Image:
    """An engine's files with its own `PYTHONPATH`, and the mount."""

    def __init__(self, folder: Path) -> None:
        self.mount = folder / "mount"
        self.own = folder / "own"
        for name in ("bin", "packages"):
            (self.mount / name).mkdir(parents=True)
        shutil.copy(SOURCE / "mount/sitecustomize.py", self.mount)
        (self.mount / "bin/hearth").symlink_to(Path(os.environ["HEARTHD"]).with_name("hearth"))
        (self.mount / "packages/hearth").symlink_to(Path(hearth.__file__).parent)
        self.write("programs/vllm", ENGINE)
        self.vllm = str(self.own / "programs/vllm")

    def write(self, name: str, text: str) -> None:
        (self.own / name).parent.mkdir(parents=True, exist_ok=True)
        (self.own / name).write_text(text)

    def run(self, *arguments: str, python: str = sys.executable, **variables: str) -> tuple[dict, str]:
        variables |= {"PYTHONPATH": f"{self.mount}:{self.own}", "PYTHONDONTWRITEBYTECODE": "1"}
        done = subprocess.run([python, *arguments], env=variables, cwd="/", capture_output=True, text=True, check=True)
        return json.loads(done.stdout), done.stderr

    def check_starts_unchanged(self, cause: str, python: str = sys.executable, **variables: str) -> dict:
        engine, log = self.run(self.vllm, *SERVE, python=python, **variables)
        assert engine["arguments"] == SERVE
        assert str(self.mount) not in json.dumps(engine), "neither the engine nor its children find the plugin"
        assert log.startswith(WITHOUT_HEARTH) and cause in log and log.count("\n") == 1, log
        return engine


@pytest.fixture
def image(tmp_path: Path) -> Image:
    return Image(tmp_path)


def test_an_engine_gets_the_flags_and_variables_of_hearth_run(image: Image):
    variables = {"HEARTH_ADDR": "node:7400", "HEARTH_LOAD_TIMEOUT_MS": "77", "VLLM_PLUGINS": "own"}
    engine, log = image.run(image.vllm, *SERVE, **variables)
    command = [image.mount / "bin/hearth", "-o", "json", "run", "--dry-run", "--", "vllm", *SERVE]
    assert ["vllm", *engine["arguments"]] == json.loads(subprocess.check_output(command, env=variables))["command"]
    assert "node:7400" in str(engine["arguments"]) and engine["variables"]["VLLM_PLUGINS"] == "own,hearth"
    assert engine["hearth"] == str(image.mount / "packages/hearth/__init__.py")
    assert engine["path"][-1] == str(image.mount / "packages"), "all packages of the engine come first"
    assert str(image.mount) not in engine["path"]
    assert "added the flags" in log


@pytest.mark.parametrize(
    ("module", "arguments", "adapter"),
    [
        ("dynamo.vllm", ["--model", "m"], "hearth.vllm"),
        ("dynamo.vllm", [], "hearth.vllm"),
        ("sglang.launch_server", ["--model-path", "m", "--chat-template", ""], "hearth.sglang"),
        ("vllm.entrypoints.cli.main", SERVE, "hearth.vllm"),
        ("vllm.entrypoints.cli.main", ["bench", "serve"], None),
        ("dynamo.frontend", ["--router-mode", "kv"], None),
    ],
)
def test_only_the_modules_of_engines_get_flags(image: Image, module: str, arguments: list[str], adapter: str | None):
    image.write(module.replace(".", "/") + ".py", ENGINE)
    for start in (["-m", module], ["-X", "utf8", f"-um{module}"]):
        process, log = image.run(*start, *arguments)
        assert process["hearth"], "a worker of Ray needs the package too"
        assert process["arguments"][: len(arguments)] == arguments
        if adapter:
            assert f'"{adapter}"' in str(process["arguments"])
        else:
            assert (process["arguments"], log) == (arguments, "")


def test_an_engine_that_hearth_run_has_started_keeps_its_flags(image: Image):
    first, _ = image.run(image.vllm, *SERVE)
    second, log = image.run(image.vllm, *first["arguments"])
    assert (second["arguments"], second["hearth"], log) == (first["arguments"], first["hearth"], "")


def test_the_sitecustomize_of_the_image_still_runs(image: Image):
    image.write("sitecustomize.py", "import os; os.environ['OWN'] = 'ran'")
    engine, _ = image.run(image.vllm, *SERVE)
    assert engine["variables"]["OWN"] == "ran" and "HearthConnector" in str(engine["arguments"])

    image.write("sitecustomize.py", "raise ValueError('its own error')")
    engine, log = image.run(image.vllm, *SERVE)
    assert "its own error" in log and "HearthConnector" in str(engine["arguments"])


def test_the_mounted_release_precedes_an_installed_one(image: Image):
    image.write("hearth/__init__.py", "")
    image.write("hearth/_hearth.abi3.so", "")
    engine, log = image.run(image.vllm, *SERVE)
    assert engine["hearth"].startswith(str(image.mount)) and "HearthConnector" in str(engine["arguments"])
    assert f"instead of the one in {image.own}/hearth" in log

    # These flags stand for those of the installed `hearth run`.
    configured, log = image.run(image.vllm, *engine["arguments"])
    assert configured["arguments"] == engine["arguments"] and str(image.mount) not in json.dumps(configured)
    assert f"keeps the package in {image.own}/hearth" in log


def test_another_project_with_the_same_name_is_not_shadowed(image: Image):
    image.write("hearth/__init__.py", "")
    assert image.check_starts_unchanged("is another project")["hearth"] == str(image.own / "hearth/__init__.py")


@pytest.mark.parametrize(
    ("variables", "cause"),
    [({"HEARTH_LOAD_TIMEOUT_MS": "soon"}, "invalid value 'soon'"), ({"HEARTH_TLS_DIR": "/nonexistent"}, "/nonexistent")],
)
def test_an_engine_starts_without_hearth_after_a_wrong_setting(image: Image, variables: dict[str, str], cause: str):
    image.check_starts_unchanged(cause, **variables)


@pytest.mark.parametrize("file", ["packages/hearth/_hearth.abi3.so", "bin/hearth"])
def test_an_engine_starts_without_hearth_if_its_c_library_is_too_old(image: Image, file: str):
    package = image.mount / "packages/hearth"
    package.unlink()
    shutil.copytree(Path(hearth.__file__).parent, package, copy_function=os.symlink)
    # The loader refuses a file that needs a version which the C library does not have.
    content = (image.mount / file).read_bytes().replace(b"GLIBC_2.28\0", b"GLIBC_9.28\0", 1)
    (image.mount / file).unlink()
    (image.mount / file).write_bytes(content)
    (image.mount / file).chmod(0o755)
    image.check_starts_unchanged("version `GLIBC_9.28' not found")


def test_an_engine_starts_without_hearth_on_an_old_python(image: Image):
    image.write("sitecustomize.py", "import sys; sys.version_info = (3, 10, 12)")
    image.check_starts_unchanged("use an image with Python 3.11 or newer")
