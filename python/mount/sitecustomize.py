"""Adds Hearth to an engine in an unchanged image. Python runs this file at startup if the directory is in `PYTHONPATH`.

The directory also has `bin/hearth`, and the package in `packages`. In a process that starts vLLM, SGLang or a Dynamo worker,
this file adds the `hearth run` flags. Other processes, such as Ray's workers, only get the package.

If Hearth cannot run, the engine starts unchanged, and the log has the cause and the fix (INV-HARMLESS). This file therefore uses
nothing that is newer than Python 3.6.
"""

import os
import sys
from importlib import import_module
from importlib.machinery import PathFinder
from importlib.util import find_spec, module_from_spec

DIRECTORY = os.path.dirname(os.path.abspath(__file__))
PACKAGES = os.path.join(DIRECTORY, "packages")
PYTHON_VERSION_MIN = (3, 11)
ENGINE_PROGRAMS = ("vllm", "sglang")
"""The commands whose `serve` subcommand starts an engine."""
ENGINE_MODULES = ("vllm.entrypoints.", "sglang.launch_server", "dynamo.vllm", "dynamo.sglang")
"""The beginnings of the modules that start an engine with `python -m`."""
ADAPTERS = ("hearth.vllm", "hearth.sglang")
RUN_SECONDS_MAX = 30
"""Longest wait for `hearth run`, which reads the certificate and calls no node."""


class UnusableError(Exception):
    """Hearth cannot run in this process. The message has the cause and the fix."""


def log(message: str) -> None:
    """Writes a line to the engine's log. The engine has not configured its logging yet."""
    print(f"hearth: {message}", file=sys.stderr, flush=True)


def find_engine_command() -> "list[str]":
    """Returns this process's command without the interpreter's options if it starts an engine, and otherwise an empty list."""
    program, *arguments = getattr(sys, "argv", None) or [""]
    if program == "-m":
        # Python has not put the module into `sys.argv` yet. It is the word before the arguments.
        with open("/proc/self/cmdline", "rb") as file:
            words = os.fsdecode(file.read()).split("\0")[:-1]
        module = words[-len(arguments) - 1]
        module = module.partition("m")[2] if module.startswith("-") else module
        is_engine = module.startswith(ENGINE_MODULES) and (".cli." not in module or arguments[:1] == ["serve"])
        return ["python", "-m", module, *arguments] if is_engine else []
    is_engine = os.path.basename(program) in ENGINE_PROGRAMS and arguments[:1] == ["serve"]
    return [os.path.basename(program), *arguments] if is_engine else []


def find_installed_release() -> str:
    """Returns the directory of the image's own `hearth` package, or an empty string.

    Raises:
        UnusableError: The name belongs to another package.
    """
    installed = find_spec("hearth")
    # A directory without a module, such as a mount point, is no package.
    if installed is None or installed.origin is None:
        return ""
    directory = os.path.dirname(installed.origin)
    if not os.path.exists(os.path.join(directory, "_hearth.abi3.so")):
        raise UnusableError(f"{installed.origin} is another project with the name hearth; uninstall or rename it")
    return directory


def has_adapter(command: "list[str]") -> bool:
    """Returns whether a command has Hearth's flags already, in JSON or as a separate value."""
    return any(f'"{adapter}"' in word or word.rpartition("=")[2] == adapter for word in command for adapter in ADAPTERS)


def add_flags(command: "list[str]") -> None:
    """Gives this process the arguments and the variables with which `hearth run` would start `command`.

    Raises:
        UnusableError: The native code does not run on this image, or `hearth run` refuses a setting or a flag.
    """
    # These imports would slow down every other process of the image.
    import json
    import subprocess

    run = [os.path.join(DIRECTORY, "bin", "hearth"), "--output=json", "run", "--dry-run", "--", *command]
    try:
        import_module("hearth")
        result = subprocess.run(run, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=RUN_SECONDS_MAX)
    except (ImportError, OSError) as error:
        fix = "use an image with glibc 2.28 or newer, Hearth's image for the same architecture, and a mount without noexec"
        raise UnusableError(f"Hearth's native code does not run here: {error}; {fix}") from error
    if result.returncode != 0:
        raise UnusableError(f"`hearth run` has failed: {' '.join(result.stderr.split())}")

    sys.stderr.write(result.stderr)
    launch = json.loads(result.stdout)
    program_length = len(command) - len(sys.argv[1:])
    sys.argv[1:] = launch["command"][program_length:]
    os.environ.update(launch["variables"])


def remove_package() -> None:
    """Hides the mounted package from this process and from its children, so that the engine loads no Hearth plugin."""
    sys.path[:] = [entry for entry in sys.path if entry != PACKAGES]
    for name, module in list(sys.modules.items()):
        if (getattr(module, "__file__", None) or "").startswith(PACKAGES + os.sep):
            del sys.modules[name]
    entries = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    os.environ["PYTHONPATH"] = os.pathsep.join(entry for entry in entries if os.path.abspath(entry) != DIRECTORY)


def add_hearth() -> None:
    """Adds the package to this process, and Hearth's flags if the process is an engine that does not have them yet."""
    command = []
    try:
        command = find_engine_command()
        if sys.version_info < PYTHON_VERSION_MIN:
            raise UnusableError(f"its Python is {sys.version.split()[0]}; use an image with Python 3.11 or newer")
        # The flags and the package must be from the same release.
        installed_directory = find_installed_release()
        if installed_directory and has_adapter(command):
            remove_package()
            log(f"this engine has Hearth's flags already, and keeps the package in {installed_directory}")
            return
        sys.path.insert(0 if installed_directory else len(sys.path), PACKAGES)
        if command and not has_adapter(command):
            add_flags(command)
            note = f", with its package instead of the one in {installed_directory}" if installed_directory else ""
            log(f"added the flags of `hearth run` from {DIRECTORY}{note}")
    except Exception as error:
        if command:
            remove_package()
            log(f"warning: the engine starts without Hearth, because {error}")


def run_next_sitecustomize() -> None:
    """Runs the image's `sitecustomize`, which Python would have run without this file."""
    spec = PathFinder.find_spec("sitecustomize")
    if spec is not None and spec.loader is not None:
        sys.modules["sitecustomize"] = module_from_spec(spec)
        spec.loader.exec_module(sys.modules["sitecustomize"])


# Otherwise `bin` and `packages` would be importable.
sys.path[:] = [entry for entry in sys.path if os.path.abspath(entry) != DIRECTORY]
# The image's own module comes first, because it may change the search path or the environment.
try:
    run_next_sitecustomize()
finally:
    add_hearth()
