#!/usr/bin/env -S python3 -B
"""Packs a holdfast binary as an OCI image archive, packs the Helm chart for that image, and prints both paths.

`cargo xtask package` builds the binary and runs this. It needs Debian or a derivative, but no container engine and no
root. The same binary and Debian packages give the same bytes.
"""

import argparse
import gzip
import hashlib
import io
import json
import os
import platform
import re
import subprocess
import sys
import tarfile
from pathlib import Path

CHART = Path(__file__).resolve().parent / "chart"
ENTRY_POINT = "/usr/bin/holdfast"
# Mounts leave the plugin's container with these. BusyBox is for `kubectl exec` and `kubectl cp`.
UTILITIES = [Path("/usr/bin/nsenter"), Path("/usr/bin/unshare")]
BUSYBOX = Path("/bin/busybox")
# For backups over HTTPS. The bundle in /etc/ssl would add the authorities that only this host trusts.
AUTHORITIES = Path("/usr/share/ca-certificates/mozilla")
ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
MEDIA_TYPE = "application/vnd.oci.image"
# HOST[:PORT]/PATH, without a tag.
REPOSITORY = r"(localhost|[A-Za-z0-9-]+(\.[A-Za-z0-9-]+)+|[A-Za-z0-9-]+(?=:))(:[0-9]+)?(/[a-z0-9]+(([._]|__|-+)[a-z0-9]+)*)+"


class Tree:
    """Files that are packed in a fixed order, with a fixed time and owner."""

    def __init__(self) -> None:
        self._entries: dict[str, tuple[tarfile.TarInfo, bytes]] = {}

    def __contains__(self, path: str) -> bool:
        return path.lstrip("/") in self._entries

    def _add(self, path: str, kind: bytes, mode: int, content: bytes = b"") -> tarfile.TarInfo:
        entry = tarfile.TarInfo(path.lstrip("/"))
        entry.type, entry.mode, entry.size = kind, mode, len(content)
        parent = os.path.dirname(entry.name)
        if parent and parent not in self:
            self.directory(parent)
        self._entries[entry.name] = (entry, content)
        return entry

    def directory(self, path: str, mode: int = 0o755) -> None:
        self._add(path, tarfile.DIRTYPE, mode)

    def file(self, path: str, content: bytes, mode: int = 0o644) -> None:
        self._add(path, tarfile.REGTYPE, mode, content)

    def link(self, path: str, target: str) -> None:
        self._add(path, tarfile.SYMTYPE, 0o777).linkname = target

    def pack(self) -> bytes:
        packed = io.BytesIO()
        with tarfile.open(fileobj=packed, mode="w") as archive:
            for _, (entry, content) in sorted(self._entries.items()):
                archive.addfile(entry, io.BytesIO(content))
        return packed.getvalue()


def output(*command: str | Path) -> str:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        sys.exit(f"{' '.join(map(str, command))} failed: {(done.stderr or done.stdout).strip()}")
    return done.stdout


def libraries(program: Path) -> list[Path]:
    """The loader and the libraries that a program needs. None for a static one."""
    listing = subprocess.run(["ldd", program], capture_output=True, text=True, check=False).stdout
    if "not found" in listing:
        sys.exit(f"{program} needs a library that this host lacks:\n{listing}")
    return [Path(path) for path in re.findall(r"(/\S+) \(0x", listing)]


def in_usr(path: Path) -> str:
    """A file's place in the image, where /bin and /lib are links into /usr."""
    return "/usr" + str(path).removeprefix("/usr")


def package_of(path: Path) -> str:
    """The Debian package of a file, which may list it with or without /usr."""
    real = in_usr(path.resolve())
    search = ["dpkg-query", "--search", real, real.removeprefix("/usr")]
    listing = subprocess.run(search, capture_output=True, text=True, check=False).stdout
    found = re.search(r"^([a-z0-9][a-z0-9+.-]*(:\w+)?): /", listing, re.MULTILINE)
    if not found:
        sys.exit(f"{path} belongs to no Debian package, so its licence is unknown; build on an unmodified Debian")
    return found[1]


def root_file_system(binary: Path) -> Tree:
    authorities = sorted(AUTHORITIES.glob("*.crt"))
    if not authorities or not all(path.exists() for path in [BUSYBOX, *UTILITIES]):
        sys.exit("the image needs the Debian packages busybox-static, ca-certificates and util-linux; install them")
    tree = Tree()
    for name in ("bin", "lib", "lib64"):
        tree.directory(f"/usr/{name}")
        tree.link(name, f"usr/{name}")
    for name in ("/tmp", "/var/tmp"):
        tree.directory(name, 0o1777)
    for name in ("/run", "/var/lib", "/var/log"):
        tree.directory(name)
    tree.link("/var/run", "../run")

    tree.file(ENTRY_POINT, binary.read_bytes(), 0o755)
    programs = [BUSYBOX, *UTILITIES]
    copied = programs + [library for program in [binary, *programs] for library in libraries(program)]
    for path in copied:
        tree.file(in_usr(path), path.read_bytes(), 0o755)
    for applet in output(BUSYBOX, "--list").split():
        if f"/usr/bin/{applet}" not in tree:
            tree.link(f"/usr/bin/{applet}", "busybox")

    tree.file("/etc/ssl/certs/ca-certificates.crt", b"".join(path.read_bytes() for path in authorities))
    tree.file("/etc/passwd", b"root:x:0:0::/:/bin/sh\nholdfast:x:65532:65532::/:/bin/sh\n")
    tree.file("/etc/group", b"root:x:0:\nholdfast:x:65532:\n")
    tree.file("/etc/nsswitch.conf", b"hosts: files dns\n")
    # The licences, and the versions for scanners of vulnerabilities.
    tree.file("/etc/os-release", Path("/etc/os-release").read_bytes())
    tree.file("/usr/share/doc/holdfast/copyright", (CHART.parents[2] / "LICENSE").read_bytes())
    for package in {package_of(path) for path in {*copied, authorities[0]}}:
        name = package.partition(":")[0]
        tree.file(f"/usr/share/doc/{name}/copyright", Path("/usr/share/doc", name, "copyright").read_bytes())
        tree.file(f"/var/lib/dpkg/status.d/{name}", output("dpkg-query", "--status", package).encode())
    return tree


def digest(content: bytes) -> str:
    return "sha256:" + hashlib.sha256(content).hexdigest()


def encode(value: object) -> bytes:
    return json.dumps(value, sort_keys=True, separators=(",", ":")).encode()


def image(layer: bytes, repository: str, version: str, level: int) -> bytes:
    """An OCI image layout with one image of one layer."""
    layout = Tree()

    def path_of(content: bytes) -> str:
        return "blobs/" + digest(content).replace(":", "/")

    def store(kind: str, content: bytes) -> dict[str, object]:
        layout.file(path_of(content), content)
        return {"mediaType": f"{MEDIA_TYPE}.{kind}", "digest": digest(content), "size": len(content)}

    target = {"os": "linux", "architecture": ARCHITECTURES[platform.machine()]}
    labels = {"org.opencontainers.image.title": "holdfast", "org.opencontainers.image.version": version}
    process = {"Entrypoint": [ENTRY_POINT], "Env": ["PATH=/usr/bin"], "Labels": labels}
    config = encode({**target, "config": process, "rootfs": {"type": "layers", "diff_ids": [digest(layer)]}})
    compressed = gzip.compress(layer, level, mtime=0)
    manifest = {
        "schemaVersion": 2,
        "mediaType": f"{MEDIA_TYPE}.manifest.v1+json",
        "config": store("config.v1+json", config),
        "layers": [store("layer.v1.tar+gzip", compressed)],
    }
    name = f"{repository}:{version}"
    # Podman reads the first name, and containerd the second.
    names = {"org.opencontainers.image.ref.name": name, "io.containerd.image.name": name}
    entry = {**store("manifest.v1+json", encode(manifest)), "platform": target, "annotations": names}
    layout.file("index.json", encode({"schemaVersion": 2, "mediaType": f"{MEDIA_TYPE}.index.v1+json", "manifests": [entry]}))
    layout.file("oci-layout", encode({"imageLayoutVersion": "1.0.0"}))
    # For `docker load` before version 25.
    layout.file("manifest.json", encode([{"Config": path_of(config), "RepoTags": [name], "Layers": [path_of(compressed)]}]))
    return layout.pack()


def chart(repository: str) -> bytes:
    """The chart as `helm package` packs it, with the image's repository and architecture as its defaults."""
    tree = Tree()
    for path in filter(Path.is_file, CHART.rglob("*")):
        text = path.read_text()
        if path == CHART / "values.yaml":
            for key, value in (("repository", repository), ("architecture", ARCHITECTURES[platform.machine()])):
                text, count = re.subn(rf"^  {key}: .*$", f"  {key}: {value}", text, flags=re.MULTILINE)
                assert count == 1, f"values.yaml names one {key}"
        tree.file(f"holdfast/{path.relative_to(CHART)}", text.encode())
    return gzip.compress(tree.pack(), mtime=0)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path, help="a built holdfast")
    parser.add_argument("directory", type=Path, help="where the two files go")
    parser.add_argument("--repository", default="localhost/holdfast", help="the image's name, without a tag (default: %(default)s)")
    parser.add_argument("--level", type=int, choices=range(10), default=6, help="the level of compression (default: %(default)s)")
    arguments = parser.parse_args()
    binary = arguments.binary.absolute()
    if not re.fullmatch(REPOSITORY, arguments.repository):
        parser.error(f"--repository {arguments.repository!r}: use HOST/PATH in lower case and without a tag, as in localhost/holdfast")
    if not binary.is_file() or not os.access(binary, os.X_OK):
        parser.error(f"{binary} is not a program; build it with `cargo build --release --package holdfast`")
    if platform.machine() not in ARCHITECTURES:
        parser.error(f"images are built only on {' and '.join(ARCHITECTURES)}")

    version = output(binary, "--version").split()[1]
    layer = root_file_system(binary).pack()
    packages = {
        f"holdfast-{version}-{platform.machine()}-linux.oci.tar": image(layer, arguments.repository, version, arguments.level),
        f"holdfast-{version}.tgz": chart(arguments.repository),
    }
    arguments.directory.mkdir(parents=True, exist_ok=True)
    for name, content in packages.items():
        path = arguments.directory.resolve() / name
        path.write_bytes(content)
        print(path)


if __name__ == "__main__":
    main()
