"""Measure the table of chat templates."""

from pathlib import Path
from runpy import run_path

run_path(str(Path(__file__).parent / "pages/templates.py"), run_name="__main__")
