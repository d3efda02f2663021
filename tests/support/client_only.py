"""A trainer's virtual environment, which has the client distribution and none of the service's."""

import subprocess
import sys
import tomllib
import venv
import zipfile
from contextlib import suppress
from importlib.metadata import distribution
from pathlib import Path

from packaging.requirements import Requirement
from support.plain_ray import brought_by

CLIENT = Path(__file__).resolve().parents[2] / "ops/client"
PROJECT = tomllib.loads((CLIENT / "pyproject.toml").read_text())["project"]


def create(folder, *others):
    """Install the client's wheel, link its dependencies and `others`, and return the Python."""
    venv.create(folder, symlinks=True)
    [packages] = folder.glob("lib/python*/site-packages")
    names = [*others, *(Requirement(each).name for each in PROJECT["dependencies"])]
    for package in map(distribution, set().union(*map(brought_by, names))):
        for part in {file.parts[0] for file in package.files} - {"..", "__pycache__"}:
            with suppress(FileExistsError):
                (packages / part).symlink_to(package.locate_file(part))
    build = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", folder]
    subprocess.run(build, cwd=CLIENT, check=True, capture_output=True)
    [wheel] = folder.glob("*.whl")
    zipfile.ZipFile(wheel).extractall(packages)
    return folder / "bin/python"
