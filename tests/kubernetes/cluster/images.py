"""The images of the tests. Usage: images.py BINARIES FOLDER, which writes FOLDER/images.tar.

The image with Hearth's version as its tag is that of a release, with the programs of a debug build. The image `tools` adds curl
and the scripted engine. It only sleeps, so it also serves as the sandbox of every pod. The image `engine` has only
the links and files with which a pod can use this machine's `/usr`.
"""

import os
import re
import sys
from pathlib import Path

from package import MODULE, PROGRAMS, Release, install, run

binaries, folder = map(Path, sys.argv[1:])
os.umask(0o022)
for name in (*PROGRAMS, MODULE):
    run("strip", binaries / name, "-o", folder / name)
release = Release(folder, folder, folder)
bill = folder / "empty.cdx.json"
bill.touch()
release.write_image(release.image_packages(Path(os.environ["TOOLS"]) / "debs"), bill)

tools = folder / "tools"
install(Path("/usr/bin/curl"), tools / "bin/curl")
for library in map(Path, re.findall(r"=> (/\S+)", run("ldd", "/usr/bin/curl"))):
    install(library, tools / "lib" / library.name)
run("strip", binaries / "examples/scripted_engine", "-o", tools / "bin/scripted_engine")
run("tar", "-cf", folder / "tools.tar", "-C", folder, "--transform=s/^tools/usr/", "tools")
run("umoci", "raw", "add-layer", f"--image={folder}/oci:{release.version}", "--tag=tools", folder / "tools.tar")
run("umoci", "config", f"--image={folder}/oci:tools", "--config.cmd=sleep", "--config.cmd=1000000")

engine = folder / "engine"
for name in ("etc", "tmp", "root"):
    (engine / name).mkdir(parents=True)
(engine / "tmp").chmod(0o1777)
for name in ("bin", "sbin", "lib", "lib64"):
    (engine / name).symlink_to(f"usr/{name}")
for name in ("ld.so.cache", "passwd"):
    install(Path("/etc", name), engine / "etc" / name)
run("tar", "-cf", folder / "engine.tar", "-C", engine, ".")
run("umoci", "new", f"--image={folder}/oci:engine")
run("umoci", "raw", "add-layer", f"--image={folder}/oci:engine", folder / "engine.tar")
run("tar", "-cf", folder / "images.tar", "-C", folder / "oci", ".")
