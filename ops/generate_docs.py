"""Update the generated blocks of ops/docs."""

from pathlib import Path
from runpy import run_path

run_path(str(Path(__file__).parent / "pages/blocks.py"), run_name="__main__")
