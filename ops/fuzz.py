"""Fuzz the parsers."""

from pathlib import Path
from runpy import run_path

run_path(str(Path(__file__).parent / "checks/fuzz.py"), run_name="__main__")
