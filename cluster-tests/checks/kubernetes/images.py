"""Builds the images of the test cluster from local programs, as archives in the format of `docker save`."""

from __future__ import annotations

import hashlib
import io
import json
import platform
import re
import subprocess
import tarfile
from collections.abc import Iterable, Mapping
from pathlib import Path

USER = 65532  # as in the Dockerfile
ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}


def write_images(folder: Path, broky: str, busybox: str) -> None:
    """The image `broky` has no shell, like the real one. `tools` is for clients, and `pause` holds the namespaces of a pod."""
    applets = subprocess.check_output([busybox, "--list"], text=True).split()
    shell_links = [f"bin/{applet}" for applet in applets if applet != "busybox"]
    folder.mkdir()
    write_image(folder, "broky", layer({"broky": broky}), {"Entrypoint": ["/broky"], "Cmd": ["serve"]})
    write_image(folder, "tools", layer({"broky": broky, "bin/busybox": busybox}, shell_links), {"Env": ["PATH=/bin"]})
    write_image(folder, "pause", layer({"busybox": busybox}), {"Entrypoint": ["/busybox", "sleep", "1d"]})


def layer(programs: Mapping[str, str], shell_links: Iterable[str] = ()) -> bytes:
    """A root file system with these programs, their libraries, and links to busybox."""
    files = dict(programs)
    for program in programs.values():
        files.update({library.lstrip("/"): library for library in libraries(program)})
    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w") as archive:
        volume = tarfile.TarInfo("data")
        volume.type = tarfile.DIRTYPE
        volume.mode = 0o755
        volume.uid = volume.gid = USER
        archive.addfile(volume)
        for name, source in files.items():
            add_file(archive, name, Path(source).read_bytes())
        for name in shell_links:
            link = tarfile.TarInfo(name)
            link.type = tarfile.SYMTYPE
            link.linkname = "busybox"
            archive.addfile(link)
    return data.getvalue()


def libraries(program: str) -> list[str]:
    """For a static program, ldd fails and names no library."""
    listing = subprocess.run(["ldd", program], capture_output=True, text=True, check=False).stdout
    return re.findall(r"(/\S+) \(0x", listing)


def write_image(folder: Path, name: str, root: bytes, settings: Mapping[str, list[str]]) -> None:
    config = {
        "architecture": ARCHITECTURES[platform.machine()],
        "os": "linux",
        "config": {"User": f"{USER}:{USER}", **settings},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(root).hexdigest()}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": [f"localhost/{name}:t"], "Layers": ["layer.tar"]}]
    with tarfile.open(folder / f"{name}.tar", "w") as archive:
        add_file(archive, "layer.tar", root)
        add_file(archive, "config.json", json.dumps(config).encode())
        add_file(archive, "manifest.json", json.dumps(manifest).encode())


def add_file(archive: tarfile.TarFile, name: str, content: bytes) -> None:
    entry = tarfile.TarInfo(name)
    entry.size = len(content)
    entry.mode = 0o755
    archive.addfile(entry, io.BytesIO(content))
