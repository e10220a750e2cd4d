"""The image and the chart that are tested, and those of the previous release."""

import platform
import re
import subprocess
from dataclasses import dataclass
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
CHART = "deploy/kubernetes/chart"
RELEASE = REPOSITORY / "tests/compat/release.sh"


def output(*command: object) -> str:
    return subprocess.run([str(word) for word in command], stdout=subprocess.PIPE, text=True, check=True).stdout.strip()


@dataclass
class Packages:
    """An OCI archive, and a chart."""

    image: Path
    chart: Path

    @staticmethod
    def built(target: Path) -> "Packages":
        """What `cargo xtask package` has written."""
        version = re.findall(r"^version: (.*)$", (REPOSITORY / CHART / "Chart.yaml").read_text(), re.MULTILINE)[0]
        prefix = f"{target}/packages/holdfast-{version}"
        return Packages(Path(f"{prefix}-{platform.machine()}-linux.oci.tar"), Path(f"{prefix}.tgz"))

    @staticmethod
    def of(binary: Path, directory: Path, repository: str = "localhost/holdfast") -> "Packages":
        """Packs a binary in the same way."""
        paths = output(REPOSITORY / "deploy/kubernetes/package.py", binary, directory, "--level=0", "--repository", repository)
        return Packages(*map(Path, paths.splitlines()))

    @staticmethod
    def previous(target: Path, directory: Path, repository: str) -> "Packages":
        """The previous release's binary in an image, and its chart from git history."""
        image = Packages.of(Path(output(RELEASE, target)), directory, repository).image
        output("git", "-C", REPOSITORY, "archive", f"--output={directory}/chart.tar", output(RELEASE, "--commit"), "deploy")
        output("tar", "-xf", directory / "chart.tar", "-C", directory)
        return Packages(image, directory / CHART)
