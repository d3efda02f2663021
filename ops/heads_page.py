"""Measure the table of reward heads."""

from pathlib import Path
from runpy import run_path

run_path(str(Path(__file__).parent / "pages/heads.py"), run_name="__main__")
