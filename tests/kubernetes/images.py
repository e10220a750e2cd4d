"""Builds the images other than Holdfast's from this machine's programs. They differ only in their entry points."""

import hashlib
import json
import re
import shutil
import subprocess
import tarfile
from pathlib import Path

POSTGRES = max(Path("/usr/lib/postgresql").glob("*/bin"), default=Path("/usr/lib/postgresql/bin"))
# The chart's name for each sidecar, and that of its real program.
SIDECARS = {
    "provisioner": "csi-provisioner",
    "attacher": "csi-attacher",
    "resizer": "csi-resizer",
    "registrar": "csi-node-driver-registrar",
}


def add(root: Path, source: Path, target: Path | None = None) -> None:
    """Copies a file or directory into the image, with the libraries that it needs."""
    copy = root / (target or source).relative_to("/")
    copy.parent.mkdir(parents=True, exist_ok=True)
    programs = [source]
    if source.is_dir():
        shutil.copytree(source, copy, ignore=shutil.ignore_patterns("test", "config-*", "man"), ignore_dangling_symlinks=True)
        programs = list(source.rglob("*.so"))
    else:
        shutil.copy(source, copy)
    needed = subprocess.run(["ldd", *programs], capture_output=True, text=True, check=False).stdout
    for library in set(re.findall(r"(/\S+) \(0x", needed)):
        (root / library[1:]).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(library, root / library[1:])


def base(root: Path) -> None:
    for name in ("bin", "lib", "lib64"):
        (root / "usr" / name).mkdir(parents=True)
        (root / name).symlink_to(f"usr/{name}")
    (root / "etc").mkdir()
    (root / "etc/passwd").write_text("root:x:0:0::/:/bin/sh\npostgres:x:999:999::/:/bin/sh\n")
    (root / "tmp").mkdir()
    (root / "tmp").chmod(0o1777)
    for program in ("/bin/busybox", POSTGRES / "postgres", POSTGRES / "initdb"):
        add(root, Path(program))
    for applet in ("sh", "sleep", "cat", "sync"):
        (root / "bin" / applet).symlink_to("busybox")
    for module in ("plpgsql", "dict_snowball", "amcheck"):
        add(root, POSTGRES.parent / f"lib/{module}.so")
    add(root, Path("/usr/share/postgresql") / POSTGRES.parent.name)
    add(root, Path("/usr/share/zoneinfo/UTC"))


def sidecars(root: Path, real: Path | None) -> dict[str, list[str]]:
    """Adds the real sidecars or the stand-ins, and returns their entry points."""
    if real:
        for program in SIDECARS.values():
            add(root, real / program, Path("/usr/bin") / program)
        return {role: [program] for role, program in SIDECARS.items()}
    python = Path("/usr/bin/python3").resolve()
    for path in (python, Path("/usr/lib") / python.name, "/usr/lib/python3/dist-packages/grpc", "/usr/lib/python3/dist-packages/six.py"):
        add(root, Path(path))
    add(root, Path(__file__).with_name("sidecar.py"), Path("/sidecar.py"))
    return {role: [str(python), "/sidecar.py", role] for role in SIDECARS}


def build(directory: Path, real: Path | None) -> None:
    """Writes `images/others.tar` with the images NAME:test."""
    root, parts = directory / "root", directory / "parts"
    base(root)
    entry_points = sidecars(root, real)
    entry_points |= {"pause": ["sleep", "100000000"], "postgres": ["sh", "-ec"]}
    parts.mkdir()
    with tarfile.open(parts / "layer.tar", "w") as layer:
        layer.add(root, ".")
    with (parts / "layer.tar").open("rb") as layer_file:
        layers = {"type": "layers", "diff_ids": ["sha256:" + hashlib.file_digest(layer_file, "sha256").hexdigest()]}
    for name, entry_point in entry_points.items():
        config = {"Entrypoint": entry_point, "Env": [f"PATH=/usr/bin:{POSTGRES}"]}
        (parts / f"{name}.json").write_text(json.dumps({"architecture": "amd64", "os": "linux", "config": config, "rootfs": layers}))
    manifest = [{"Config": f"{name}.json", "RepoTags": [f"{name}:test"], "Layers": ["layer.tar"]} for name in entry_points]
    (parts / "manifest.json").write_text(json.dumps(manifest))
    with tarfile.open(directory / "images/others.tar", "w") as archive:
        for part in parts.iterdir():
            archive.add(part, part.name)
    shutil.rmtree(root)
    shutil.rmtree(parts)
