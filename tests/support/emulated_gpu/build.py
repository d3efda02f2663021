"""Builds the emulated `libcuda.so.1` for this interpreter's CUDA build of torch.

Usage: python build.py FOLDER. It needs gcc and nm. The headers come with torch's dependencies.
"""

import re
import subprocess
import sys
import sysconfig
from pathlib import Path

SITE = Path(sysconfig.get_paths()["purelib"])
TRITON = SITE / "triton/backends/nvidia"
TORCH_LIBRARIES = ("torch_cuda", "c10_cuda", "torch_python", "caffe2_nvrtc")
CUDA_FUNCTION = re.compile(r"\b(?:__cuda|cuda|cu)[A-Z]\w+")


def list_cuda_functions(*nm_arguments: str | Path) -> set[str]:
    symbols = subprocess.check_output(["nm", "--dynamic", *nm_arguments], text=True)
    return set(CUDA_FUNCTION.findall(symbols))


def compile_library(library: Path, sources: list[Path]) -> None:
    # NVIDIA's runtime package lacks the folder crt/, which Triton has.
    headers = ["-I", SITE / "nvidia/cu13/include", "-idirafter", TRITON / "include"]
    options = ["-O2", "-fPIC", "-shared", f"-Wl,-soname,{library.name}", "-o", library]
    subprocess.run(["gcc", *headers, *options, *sources, "-ldl", "-lpthread"], check=True)


def build(folder: Path) -> None:
    """Compile the emulator, with a stub for each other CUDA function that torch or Triton calls."""
    folder.mkdir(parents=True, exist_ok=True)
    library = folder / "libcuda.so.1"
    sources = sorted(Path(__file__).parent.glob("*.c"))
    without_stubs = folder / "without_stubs.so"
    compile_library(without_stubs, sources)
    called = list_cuda_functions(
        "--undefined-only", *(SITE / f"torch/lib/lib{name}.so" for name in TORCH_LIBRARIES)
    )
    for name in CUDA_FUNCTION.findall((TRITON / "driver.c").read_text()):
        called |= {name, f"{name}_v2"}
    missing = sorted(called - list_cuda_functions("--defined-only", without_stubs))
    stubs = folder / "stubs.c"
    stubs.write_text("".join(f"int {name}(void) {{ return 0; }}\n" for name in missing))
    compile_library(library, [*sources, stubs])
    if not (link := folder / "libcuda.so").is_symlink():
        link.symlink_to(library.name)


if __name__ == "__main__":
    build(Path(sys.argv[1]))
