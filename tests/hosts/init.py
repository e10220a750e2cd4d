"""The first process of a test machine, and its `systemctl`: as much of systemd as the package's units need.

It runs a unit's ExecStart as its User, makes its StateDirectory, restarts it, and starts the enabled units at boot. It
does not apply the units' sandboxes. It runs in new namespaces, with the machine's directory as its working directory.
"""

import contextlib
import json
import os
import re
import shutil
import socket
import subprocess
import sys
from pathlib import Path

SOCKET = "/run/systemd/private"
ENABLED = Path("/etc/systemd/system/multi-user.target.wants")
PROGRAMS = Path("/run/bin")
RESTART_SECONDS = 1
STOP_SECONDS = 60


class Units:
    def __init__(self, directory: Path) -> None:
        self._files = {path.name: path.read_text() for path in directory.glob("*.service")}
        self._active: dict[str, subprocess.Popen[bytes]] = {}

    def _settings(self, unit: str) -> dict[str, str]:
        instance = unit.removesuffix(".service").partition("@")[2]
        text = self._files.get(unit.replace(f"@{instance}.", "@."), "")
        return dict(re.findall(r"^(\w+)=(.*)", text.replace("%i", instance), re.MULTILINE))

    def start(self, unit: str) -> None:
        if unit in self._active and self._active[unit].poll() is None:
            return
        settings = self._settings(unit)
        user = settings.get("User", "root")
        if "StateDirectory" in settings:
            state = Path("/var/lib", settings["StateDirectory"])
            state.mkdir(mode=0o700, parents=True, exist_ok=True)
            shutil.chown(state, user, user)
        command = settings["ExecStart"].removeprefix("/usr/bin/").split()
        with open(f"/var/log/{unit}.log", "ab") as log:
            self._active[unit] = subprocess.Popen(command, stdout=log, stderr=log, user=user, group=user, cwd="/")

    def stop(self, unit: str) -> None:
        if process := self._active.pop(unit, None):
            process.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(STOP_SECONDS)
            process.kill()
            process.wait()

    def restart_exited(self) -> None:
        for unit in self._active:
            self.start(unit)

    def obey(self, words: list[str]) -> str:
        """Carries out the arguments of `systemctl`. Returns the complaint, which is empty on success."""
        verb, *names = (word for word in words if not word.startswith("-"))
        for name in names:
            unit = name.removesuffix(".service") + ".service"
            if not self._settings(unit):
                return f"Unit {unit} not found."
            match verb:
                case "enable":
                    (ENABLED / unit).touch()
                    if "--now" in words:
                        self.start(unit)
                case "disable":
                    (ENABLED / unit).unlink(missing_ok=True)
                    if "--now" in words:
                        self.stop(unit)
                case "start":
                    self.start(unit)
                case "stop":
                    self.stop(unit)
                case "restart" | "try-restart":
                    if verb == "restart" or unit in self._active:
                        self.stop(unit)
                        self.start(unit)
                case "cat":
                    pass
                case _:
                    return f"tests/hosts/init.py does not know `systemctl {verb}`"
        return ""


def mount(*arguments: str) -> None:
    subprocess.run(["mount", "--no-mtab", "--no-canonicalize", *arguments], check=True)


def mount_file_systems(binary: str) -> None:
    mount("-t", "proc", "proc", "/proc")
    # The namespace begins with a copy of every mount, and so with the volumes of other tests.
    for point in re.findall(r"^\S+ (\S+) fuse", Path("/proc/mounts").read_text(), re.MULTILINE):
        subprocess.run(["umount", "--no-mtab", "--no-canonicalize", "--lazy", point], check=False)
    mount("-t", "tmpfs", "-o", "mode=755", "tmpfs", "/run")
    for directory in (PROGRAMS, "/run/systemd/system", "/run/volume"):
        os.makedirs(directory)
    (PROGRAMS / "holdfast").touch()
    mount("--bind", binary, f"{PROGRAMS}/holdfast")
    (PROGRAMS / "systemctl").write_text(f"#!{sys.executable} -IS\n{Path(__file__).read_text()}")
    (PROGRAMS / "systemctl").chmod(0o755)
    for source, target in {"system/etc": "/etc", "system/lib": "/var/lib", "log": "/var/log", "disks": "/srv"}.items():
        mount("--bind", source, target)


def boot(binary: str) -> None:
    # Until the new /proc is mounted, this is the id by which the test knows this process.
    outer_id = os.readlink("/proc/self")
    units = Units(Path(__file__).parents[2] / "deploy/systemd")
    mount_file_systems(binary)
    socket.sethostname(Path("/etc/hostname").read_text().strip())
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(SOCKET)
    listener.listen()
    listener.settimeout(RESTART_SECONDS)
    print(outer_id, flush=True)
    # The test closes the pipe once the network is up.
    sys.stdin.read()
    ENABLED.mkdir(parents=True, exist_ok=True)
    for link in sorted(ENABLED.iterdir()):
        units.start(link.name)
    while True:
        # A caller may be killed at any point.
        with contextlib.suppress(TimeoutError, ConnectionError), listener.accept()[0] as caller:
            if request := caller.recv(4096):
                caller.sendall(units.obey(json.loads(request)).encode())
        units.restart_exited()


def systemctl(words: list[str]) -> None:
    with socket.socket(socket.AF_UNIX) as manager:
        manager.connect(SOCKET)
        manager.sendall(json.dumps(words).encode())
        sys.exit(manager.recv(4096).decode() or 0)


if __name__ == "__main__":
    if Path(sys.argv[0]).name == "systemctl":
        systemctl(sys.argv[1:])
    elif os.getpid() == 1:
        boot(sys.argv[1])
    else:
        sys.exit("this program mounts over /etc, so it runs only in the namespaces that machines.py makes")
