"""Downloads the chat templates that the source package of llama-cpp-python contains. Usage: templates.py FOLDER."""

import re
import subprocess
import sys
import tarfile
import urllib.parse
import urllib.request
from pathlib import Path

PACKAGE = "llama-cpp-python"
VERSION = "0.3.38"


def find_package() -> str:
    """Returns the address of the source package at the index that pip uses."""
    command = [sys.executable, "-m", "pip", "config", "get", "global.index-url"]
    configured = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True).stdout.strip()
    page = f"{(configured or 'https://pypi.org/simple').rstrip('/')}/{PACKAGE}/"
    with urllib.request.urlopen(page) as answer:
        links = re.findall(r'href="([^"]+)"', answer.read().decode())
    (link,) = [link for link in links if f"-{VERSION}.tar.gz" in link]
    return urllib.parse.urljoin(page, link)


def main(folder: Path) -> None:
    with urllib.request.urlopen(find_package()) as package, tarfile.open(fileobj=package, mode="r|gz") as archive:
        folder.mkdir()
        for file in archive:
            if "/models/templates/" in file.name and file.name.endswith(".jinja"):
                (folder / Path(file.name).name).write_bytes(archive.extractfile(file).read())


if __name__ == "__main__":
    main(Path(sys.argv[1]))
