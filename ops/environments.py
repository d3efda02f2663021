"""Test the service with the packages that trainers pin."""

from pathlib import Path
from runpy import run_path

run_path(str(Path(__file__).parent / "checks/environments.py"), run_name="__main__")
