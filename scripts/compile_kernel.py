"""Compiles the GPU kernel to PTX, and prints it. `make kernel` writes the result to the file that ships.

The compiler is deliberately old, because a driver rejects PTX from a newer release than its own.
"""

import ctypes
import sys
from importlib.metadata import distribution
from pathlib import Path

SOURCE = Path(__file__).parents[1] / "fabric/src/drivers/cuda/move_block.cu"
OPTIONS = [b"--gpu-architecture=compute_75", b"--std=c++17"]
"""Turing is the oldest generation that the engines support. The driver compiles the PTX for later ones."""


def load_compiler() -> ctypes.CDLL:
    """Loads NVRTC from the package that `python/tests/requirements.txt` pins."""
    folder = Path(distribution("nvidia-cuda-nvrtc-cu11").locate_file("nvidia/cuda_nvrtc/lib"))
    # NVRTC opens this library by its name, which works only if it is loaded already.
    ctypes.CDLL(str(folder / "libnvrtc-builtins.so.11.8"))
    return ctypes.CDLL(str(folder / "libnvrtc.so.11.2"))


def read_text(nvrtc: ctypes.CDLL, program: ctypes.c_void_p, name: str) -> str:
    """Returns a compilation's `PTX` or `ProgramLog`."""
    size = ctypes.c_size_t()
    getattr(nvrtc, f"nvrtcGet{name}Size")(program, ctypes.byref(size))
    text = ctypes.create_string_buffer(size.value)
    getattr(nvrtc, f"nvrtcGet{name}")(program, text)
    return text.value.decode()


def main() -> None:
    """Prints the PTX. Exits with the compiler's messages if there is an error or a warning."""
    nvrtc = load_compiler()
    program = ctypes.c_void_p()
    nvrtc.nvrtcCreateProgram(ctypes.byref(program), SOURCE.read_bytes(), SOURCE.name.encode(), 0, None, None)
    options = (ctypes.c_char_p * len(OPTIONS))(*OPTIONS)
    status = nvrtc.nvrtcCompileProgram(program, len(OPTIONS), options)
    messages = read_text(nvrtc, program, "ProgramLog")
    if status or messages:
        sys.exit(f"NVRTC has returned {status} for {SOURCE.name}:\n{messages}")
    print(f"// Generated from {SOURCE.name} by `make kernel`. Do not edit.")
    print(read_text(nvrtc, program, "PTX").rstrip())


if __name__ == "__main__":
    main()
