"""Measure the tables of supported architectures."""

from pathlib import Path
from runpy import run_path

run_path(str(Path(__file__).parent / "pages/architectures.py"), run_name="__main__")
