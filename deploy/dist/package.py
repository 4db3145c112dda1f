#!/usr/bin/env python3
"""Packs compiled binaries into a wheel, a Debian package, a tarball and an OCI image, with a bill of materials and checksums.

The artifacts declare what the binaries actually require, so a test build produces different names from `compile.sh`.
`docs/internals/release.md` describes them.
"""

import argparse
import configparser
import hashlib
import json
import os
import re
import shutil
import struct
import subprocess
import sys
import tarfile
import tempfile
import tomllib
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
IMAGE_PROGRAMS = ("hearthd", "hearth", "hearth-gateway")
PROGRAMS = (*IMAGE_PROGRAMS, "hearth-bench")
MODULE = "lib_hearth.so"
MOUNT = "opt/hearth"
"""The directory in the image and the Debian package that an engine's container mounts."""
CRATES = ("hearth", "hearth-python")
DESCRIPTION = "Cluster-wide KV cache for LLM inference engines"
ELF_MACHINES = {62: "x86_64", 183: "aarch64"}
"""Architectures by a binary's `e_machine` field (elf(5))."""
DEBIAN_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
LIBRARY_PACKAGES = {"libgcc_s.so.1": "libgcc-s1", "libstdc++.so.6": "libstdc++6"}
"""The Debian packages for libraries that are not part of glibc."""
MANYLINUX_GLIBC = (2, 28)
IMAGE_USER = 65532
IMAGE_FOLDERS = ("var/lib/hearth", "run/hearth")
"""The image directories that the image's user owns."""
RDMA_PACKAGES = ("libibverbs1", "librdmacm1", "ibverbs-providers", "libnl-3-200", "libnl-route-3-200")
"""The Debian packages for rdma-core and its libraries. The binaries load them at startup."""
LOCK_CAPABILITY = struct.pack("<5I", 0x0200_0000, 1 << 14, 0, 0, 0).decode()
"""The attribute `security.capability` that permits IPC_LOCK, in revision 2 (capabilities(7)).

The capability is not effective, because the kernel would then refuse to start `hearthd` in a container that does not have it.
"""
CARGO_TREE_LINE = re.compile(r"^(\S+) v([^ |]+)[^|]*\|(.*?)(?: \(\*\))?$", re.MULTILINE)
"""Name, version and licence in a line of `cargo tree --format={p}|{l}`, such as `log v0.4.27|MIT OR Apache-2.0 (*)`."""


def run(*command: str | Path, cwd: Path = ROOT) -> str:
    """Returns the output of a command."""
    return subprocess.run(command, cwd=cwd, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def read_commit() -> tuple[str, str]:
    """Returns the source's commit hash, and the commit time in seconds since 1970. A source archive has only a time."""
    if not (ROOT / ".git").exists():
        return "unknown", str(int((ROOT / "Cargo.toml").stat().st_mtime))
    revision, committed_at = run("git", "log", "-1", "--format=%H %ct").split()
    return revision, committed_at


def install(source: Path, destination: Path) -> None:
    """Copies a file, with permissions that do not depend on the umask."""
    destination.parent.mkdir(parents=True, exist_ok=True)
    shutil.copyfile(source, destination)
    destination.chmod(0o755 if os.access(source, os.X_OK) else 0o644)


def copy_package(package: Path, tree: Path) -> None:
    """Copies a Python package's source into `tree`. The copy is world-readable, regardless of the file modes in the clone."""
    for file in package.rglob("*"):
        if file.is_file() and "__pycache__" not in file.parts and file.suffix != ".so":
            install(file, tree / file.relative_to(package.parent))


def read_architecture(program: Path) -> str:
    """Returns a binary's architecture, as `uname -m` names it."""
    with program.open("rb") as file:
        header = file.read(20)
    return ELF_MACHINES[int.from_bytes(header[18:20], "little")]


def read_glibc_version(elf_headers: str) -> tuple[int, int]:
    """Returns the newest glibc version in the `readelf` output, but at least the manylinux baseline."""
    versions = [MANYLINUX_GLIBC]
    for major, minor in re.findall(r"GLIBC_(\d+)\.(\d+)", elf_headers):
        versions.append((int(major), int(minor)))
    return max(versions)


def write_lines(path: Path, lines: list[str]) -> None:
    """Writes a text file, with a line break after each line."""
    path.write_text("".join(f"{line}\n" for line in lines))


class Release:
    """The artifacts of one build."""

    def __init__(self, binaries: Path, output: Path, work: Path) -> None:
        self.binaries = binaries
        self.output = output
        self.work = work
        self.architecture = read_architecture(binaries / MODULE)
        self.debian_architecture = DEBIAN_ARCHITECTURES[self.architecture]
        manifest = tomllib.loads((ROOT / "Cargo.toml").read_text())
        self.version = manifest["workspace"]["package"]["version"]
        self.revision, committed_at = read_commit()
        # All files get the commit time, so identical binaries produce identical artifacts.
        self.time_s = int(os.environ.setdefault("SOURCE_DATE_EPOCH", committed_at))

        elf_files = [binaries / name for name in (*PROGRAMS, MODULE)]
        elf_headers = run("readelf", "--dynamic", "--version-info", *elf_files)
        self.glibc = read_glibc_version(elf_headers)
        self.libraries = [package for library, package in LIBRARY_PACKAGES.items() if library in elf_headers]

    def write_wheel(self) -> str:
        """Writes a wheel with the Python packages, and with the binaries as scripts. Returns its file name."""
        tree = self.work / "wheel"
        name = self._install_package(tree)
        for package in (ROOT / "bench/agents/hearth_agents", ROOT / "testkit/python/hearth_testkit"):
            copy_package(package, tree)
        for program in PROGRAMS:
            install(self.binaries / program, tree / f"{name}.data/scripts" / program)
        tag = self._write_wheel_tag(tree / f"{name}.dist-info")
        run(sys.executable, "-m", "wheel", "pack", tree, "--dest-dir", self.output)
        return f"{name}-{tag}.whl"

    def _install_package(self, tree: Path) -> str:
        """Puts the package `hearth` and its metadata into `tree`. Returns the name and the version, as in a wheel's name."""
        source = ROOT / "python"
        project = tomllib.loads((source / "pyproject.toml").read_text())["project"]
        copy_package(source / "hearth", tree)
        install(self.binaries / MODULE, tree / "hearth/_hearth.abi3.so")

        # In the names of a wheel's files, a hyphen separates the fields.
        name = f"{project['name'].replace('-', '_')}-{self.version}"
        info = tree / f"{name}.dist-info"
        install(ROOT / "LICENSE", info / "licenses/LICENSE")
        metadata = [
            "Metadata-Version: 2.4",
            f"Name: {project['name']}",
            f"Version: {self.version}",
            f"Summary: {DESCRIPTION}",
            f"License-Expression: {project['license']}",
            "License-File: LICENSE",
            f"Requires-Python: {project['requires-python']}",
            *(f"Classifier: {classifier}" for classifier in project["classifiers"]),
            "Description-Content-Type: text/markdown",
        ]
        (info / "METADATA").write_text("\n".join(metadata) + "\n\n" + (source / "README.md").read_text())

        entry_points = configparser.ConfigParser()
        entry_points.read_dict(project["entry-points"])
        with (info / "entry_points.txt").open("w") as file:
            entry_points.write(file)
        return name

    def install_mount(self, tree: Path) -> None:
        """Installs into `tree` the files that make Hearth available to an engine with that directory on its `PYTHONPATH`."""
        install(ROOT / "python/mount/sitecustomize.py", tree / "sitecustomize.py")
        install(self.binaries / "hearth", tree / "bin/hearth")
        self._install_package(tree / "packages")

    def _install_programs(self, root: Path, programs: tuple[str, ...]) -> None:
        """Installs the binaries and `MOUNT` into a root directory. The `hearth` binary is a link into `MOUNT`."""
        self.install_mount(root / MOUNT)
        for program in programs:
            if program != "hearth":
                install(self.binaries / program, root / "usr/bin" / program)
        (root / "usr/bin/hearth").symlink_to(f"../../{MOUNT}/bin/hearth")

    def _write_wheel_tag(self, info: Path) -> str:
        """Writes the file `WHEEL` into the metadata directory `info`, and returns the wheel's tag."""
        if "libstdc++6" in self.libraries:
            platform = "linux"
        else:
            glibc_major, glibc_minor = self.glibc
            platform = f"manylinux_{glibc_major}_{glibc_minor}"
        tag = f"cp311-abi3-{platform}_{self.architecture}"
        write_lines(info / "WHEEL", ["Wheel-Version: 1.0", "Generator: hearth", "Root-Is-Purelib: false", f"Tag: {tag}"])
        return tag

    def write_deb(self) -> None:
        """Writes a Debian package with the binaries, the systemd unit and its settings."""
        tree = self.work / "deb"
        self._install_programs(tree, PROGRAMS)
        install(HERE / "hearthd.service", tree / "usr/lib/systemd/system/hearthd.service")
        install(HERE / "hearthd.toml", tree / "etc/hearth/hearthd.toml")
        install(ROOT / "README.md", tree / "usr/share/doc/hearth/README.md")
        install(ROOT / "LICENSE", tree / "usr/share/doc/hearth/copyright")
        size_kb = sum(file.lstat().st_size for file in tree.rglob("*")) // 1024

        shutil.copytree(HERE / "debian", tree / "DEBIAN")
        (tree / "DEBIAN/conffiles").write_text("/etc/hearth/hearthd.toml\n")
        glibc_major, glibc_minor = self.glibc
        depends = [f"libc6 (>= {glibc_major}.{glibc_minor})", "passwd", *self.libraries]
        control = [
            "Package: hearth",
            f"Version: {self.version}",
            f"Architecture: {self.debian_architecture}",
            "Maintainer: The Hearth authors",
            f"Installed-Size: {size_kb}",
            f"Depends: {', '.join(depends)}",
            "Recommends: libibverbs1, librdmacm1, ibverbs-providers",
            "Section: net",
            "Priority: optional",
            f"Description: {DESCRIPTION}",
            " Stores the attention keys and values of prompts in memory and on NVMe.",
        ]
        write_lines(tree / "DEBIAN/control", control)
        run("dpkg-deb", "--root-owner-group", "-Zgzip", "-z6", "--build", tree, self.output)

    def write_tarball(self) -> None:
        """Writes the binaries, their systemd unit and the files in `MOUNT` as a tarball, for distributions without dpkg."""
        name = f"hearth-{self.version}-linux-{self.architecture}"
        tree = self.work / "tarball" / name
        self.install_mount(tree)
        for program in PROGRAMS:
            install(self.binaries / program, tree / "bin" / program)
        for file in (HERE / "hearthd.service", HERE / "hearthd.toml", ROOT / "README.md", ROOT / "LICENSE"):
            install(file, tree / file.name)
        self._archive(tree.parent, self.work / f"{name}.tar")
        run("gzip", "--no-name", self.work / f"{name}.tar")
        shutil.move(self.work / f"{name}.tar.gz", self.output)

    def write_image(self, debs: list[Path], bill: Path) -> None:
        """Writes an OCI image with the binaries on top of the packages `debs`, for an unprivileged user."""
        tree = self.work / "rootfs"
        self._install_base_system(tree, debs)
        self._install_hearth(tree, bill)
        layer = self.work / "layer.tar"
        self._archive(tree, layer)

        layout = self.work / "oci"
        self._write_oci_layout(layout, layer)
        self._archive(layout, self.output / f"hearth-{self.version}-{self.debian_architecture}.oci.tar")

    def _install_base_system(self, tree: Path, debs: list[Path]) -> None:
        """Creates the image's root directory from Debian packages, with a link for each BusyBox command."""
        for folder in ("bin", "sbin", "lib", "lib64"):
            (tree / "usr" / folder).mkdir(parents=True)
            (tree / folder).symlink_to(f"usr/{folder}")

        # Scanners for vulnerabilities read the versions of packages here.
        status_folder = tree / "var/lib/dpkg/status.d"
        status_folder.mkdir(parents=True)
        for deb in debs:
            extract = 'dpkg-deb --fsys-tarfile "$0" | tar -x --keep-directory-symlink --exclude=gconv'
            run("bash", "-o", "pipefail", "-c", extract, deb, cwd=tree)
            package = run("dpkg-deb", "--field", deb, "Package")
            control_fields = run("dpkg-deb", "--field", deb)
            (status_folder / package).write_text(control_fields + "\n")

        for applet in self._run_in(tree, "bin/busybox", "--list").split():
            link = tree / "usr/bin" / applet
            if not os.path.lexists(link):
                link.symlink_to("busybox")

    def _install_hearth(self, tree: Path, bill: Path) -> None:
        """Adds the binaries, their directories and their user to the image's root directory."""
        self._install_programs(tree, IMAGE_PROGRAMS)
        install(bill, tree / "usr/share/doc/hearth/sbom.cdx.json")
        install(ROOT / "LICENSE", tree / "usr/share/doc/hearth/copyright")

        for folder in (*IMAGE_FOLDERS, "tmp", "proc", "dev", "sys"):
            (tree / folder).mkdir(parents=True, exist_ok=True)
        (tree / "tmp").chmod(0o1777)

        user = f"hearth:x:{IMAGE_USER}:{IMAGE_USER}::/var/lib/hearth:/bin/sh"
        (tree / "etc/passwd").write_text(f"root:x:0:0::/root:/bin/sh\n{user}\n")
        (tree / "etc/group").write_text(f"root:x:0:\nhearth:x:{IMAGE_USER}:\n")

    def _write_oci_layout(self, layout: Path, layer: Path) -> None:
        """Creates the directory `layout` with an image that has the archive `layer` as its only layer."""
        created = datetime.fromtimestamp(self.time_s, UTC).isoformat()
        labels = {
            "title": "hearth",
            "description": DESCRIPTION,
            "version": self.version,
            "revision": self.revision,
            "licenses": "Apache-2.0",
            "created": created,
        }
        settings = [
            "--no-history",
            f"--created={created}",
            "--os=linux",
            f"--architecture={self.debian_architecture}",
            f"--config.user={IMAGE_USER}:{IMAGE_USER}",
            "--config.cmd=hearthd",
            "--config.env=PATH=/usr/bin",
            "--config.volume=/var/lib/hearth",
            "--config.env=HEARTH_DATA_DIR=/var/lib/hearth",
            "--config.env=HEARTH_SOCKET_DIR=/run/hearth",
        ]
        settings += [f"--config.exposedports={port}/tcp" for port in (7400, 7401, 7402)]
        settings += [f"--config.label=org.opencontainers.image.{name}={value}" for name, value in labels.items()]

        image = f"--image={layout}:{self.version}"
        run("umoci", "init", f"--layout={layout}")
        run("umoci", "new", image)
        run("umoci", "raw", "add-layer", image, f"--history.created={created}", layer)
        run("umoci", "config", image, *settings)
        run("umoci", "gc", f"--layout={layout}")

    def write_bill(self, debs: list[Path]) -> Path:
        """Writes the crates in the binaries and the packages in the image as CycloneDX. Returns the file."""
        selection = [f"--package={crate}" for crate in CRATES]
        selection.append(f"--target={self.architecture}-unknown-linux-gnu")
        tree = run("cargo", "tree", "--locked", "--edges=normal,no-proc-macro", "--prefix=none", "--format={p}|{l}", *selection)
        crates = set(CARGO_TREE_LINE.findall(tree))

        components = []
        for name, version, licence in sorted(crates):
            purl = f"pkg:cargo/{name}@{version.replace('+', '%2B')}"
            licences = [{"expression": licence.replace("/", " OR ")}] if licence else []
            components.append({"type": "library", "name": name, "version": version, "purl": purl, "licenses": licences})
        for deb in debs:
            name, version = run("dpkg-deb", "--show", deb).split()
            purl = f"pkg:deb/debian/{name}@{version.replace('+', '%2B')}?arch={self.debian_architecture}"
            components.append({"type": "library", "name": name, "version": version, "purl": purl})

        metadata = {"component": {"type": "application", "name": "hearth", "version": self.version}}
        bill = {"bomFormat": "CycloneDX", "specVersion": "1.6", "version": 1, "metadata": metadata, "components": components}
        path = self.output / f"hearth-{self.version}-{self.debian_architecture}.cdx.json"
        path.write_text(json.dumps(bill, indent=1) + "\n")
        return path

    def image_packages(self, cache: Path) -> list[Path]:
        """Returns the image's Debian packages. Only those missing from the cache need the network."""
        cache.mkdir(parents=True, exist_ok=True)
        apt_options = ["-o", "APT::Sandbox::User=root"]
        if self.architecture != os.uname().machine:
            apt_options += self._fetch_package_lists(cache / f"lists-{self.debian_architecture}")

        debs = []
        # glibc loads libgcc to terminate threads.
        for package in sorted({"libc6", "libgcc-s1", "busybox", *RDMA_PACKAGES, *self.libraries}):
            description = run("apt-cache", *apt_options, "show", "--no-all-versions", package)
            version = re.search(r"^Version: (.*)$", description, re.MULTILINE)[1]
            deb = cache / f"{package}_{version.replace(':', '%3a')}_{self.debian_architecture}.deb"
            if not deb.exists():
                run("apt-get", *apt_options, "download", "-qq", package, cwd=cache)
            debs.append(deb)
        return debs

    def write_checksums(self) -> None:
        """Writes the checksums of all artifacts, for `sha256sum --check`."""
        lines = []
        for file in sorted(self.output.iterdir()):
            digest = hashlib.sha256(file.read_bytes()).hexdigest()
            lines.append(f"{digest}  {file.name}")
        write_lines(self.output / "SHA256SUMS", lines)

    def _fetch_package_lists(self, folder: Path) -> list[str]:
        """Fetches Debian's lists for a foreign architecture, apart from those of this host. Returns apt's options for them."""
        settings = {
            "APT::Architecture": self.debian_architecture,
            "APT::Architectures": self.debian_architecture,
            "Dir::State::Lists": folder,
            "Dir::State::status": os.devnull,
            "Dir::Cache": folder,
        }
        options = [f"--option={name}={value}" for name, value in settings.items()]
        (folder / "partial").mkdir(parents=True, exist_ok=True)
        run("apt-get", "-o", "APT::Sandbox::User=root", *options, "update", "-qq")
        return options

    def _run_in(self, tree: Path, program: str, *arguments: str) -> str:
        """Runs a binary from the image and returns its output. A binary for another architecture runs in an emulator."""
        if self.architecture == os.uname().machine:
            return run(tree / program, *arguments)
        return run(f"qemu-{self.architecture}-static", "-L", tree, tree / program, *arguments)

    def _archive(self, tree: Path, path: Path) -> None:
        """Writes the contents of the directory `tree` to the tar file `path`."""
        with tarfile.open(path, "w") as archive:
            for entry in sorted(tree.iterdir()):
                archive.add(entry, entry.name, filter=self._normalize)

    def _normalize(self, entry: tarfile.TarInfo) -> tarfile.TarInfo:
        """Gives an archive entry an owner, a time and capabilities that do not depend on the build host."""
        owner = IMAGE_USER if entry.name in IMAGE_FOLDERS else 0
        entry.uid = owner
        entry.gid = owner
        entry.uname = ""
        entry.gname = ""
        entry.mtime = self.time_s
        if entry.name == "usr/bin/hearthd":
            entry.pax_headers["SCHILY.xattr.security.capability"] = LOCK_CAPABILITY
        return entry


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binaries", type=Path, help=f"folder with the programs and {MODULE}")
    parser.add_argument("output", type=Path, help="folder for the artifacts; it must be empty")
    arguments = parser.parse_args()
    output = arguments.output.resolve()
    os.umask(0o022)
    output.mkdir(parents=True, exist_ok=True)
    if any(output.iterdir()):
        sys.exit(f"dist: {output} is not empty; remove its files, or name another folder")
    if not shutil.which("apt-get"):
        sys.exit("dist: the package and the image need the tools of Debian; run this in a container of Debian")

    cache_home = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    with tempfile.TemporaryDirectory() as work:
        release = Release(arguments.binaries.resolve(), output, Path(work))
        debs = release.image_packages(cache_home / "hearth/debs")
        release.write_wheel()
        release.write_deb()
        release.write_tarball()
        bill = release.write_bill(debs)
        release.write_image(debs, bill)
        release.write_checksums()
    for file in sorted(output.iterdir()):
        print(f"{file.stat().st_size / 1e6:6.1f} MB  {file}")


if __name__ == "__main__":
    main()
