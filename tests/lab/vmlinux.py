"""Extracts the uncompressed kernel from Debian's compressed one. Usage: vmlinux.py VMLINUZ VMLINUX.

Decompression in the emulated machine would take longer than the rest of its boot.
"""

import lzma
import sys

XZ = b"\xfd7zXZ\0"
ELF = b"\x7fELF"

packed = open(sys.argv[1], "rb").read()
start = packed.find(XZ)
while start >= 0:
    try:
        kernel = lzma.LZMADecompressor().decompress(packed[start:])
    except lzma.LZMAError:
        kernel = b""
    if kernel.startswith(ELF):
        open(sys.argv[2], "wb").write(kernel)
        sys.exit()
    start = packed.find(XZ, start + 1)
sys.exit(f"{sys.argv[1]}: the file contains no kernel that is compressed with xz")
