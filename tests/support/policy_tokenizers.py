"""Real vocabularies: SmolLM2's from the Hub, Llama 3's from ../shared/data, and Mistral's.

Mistral's come with mistral-common. That package changes which tokenizers Transformers loads, so it
is installed into a temporary folder that only subprocesses import from.
"""

import base64
import os
import subprocess
import sys
from pathlib import Path

import pytest
from tokenizers import Tokenizer, normalizers
from transformers import AutoTokenizer, PreTrainedTokenizerFast
from transformers.convert_slow_tokenizer import TikTokenConverter

MISTRAL_COMMON = (
    *("mistral-common==1.13.1", "sentencepiece==0.2.3", "tiktoken==0.14.0"),
    *("pydantic-extra-types==2.11.1", "pycountry==26.2.16"),
)
CONVERT = """
import pathlib, shutil, sys, mistral_common
from transformers import LlamaTokenizer, PreTrainedTokenizerFast

data, out = pathlib.Path(mistral_common.__file__).parent / "data", pathlib.Path(sys.argv[1])
for name, file, copy, loader in (
    ("mistral-v1", "tokenizer.model.v1", "tokenizer.model", LlamaTokenizer),
    ("mistral-v3", "mistral_instruct_tokenizer_240323.model.v3", "tokenizer.model", LlamaTokenizer),
    ("tekken", "tekken_240911.json", "tekken.json", PreTrainedTokenizerFast),
):
    (out / name).mkdir()
    shutil.copy(data / file, out / name / copy)
    loader.from_pretrained(out / name).backend_tokenizer.save(str(out / name / "tokenizer.json"))
"""


def run_with_packages(folder, script, *arguments):
    """Run a Python script that can also import the packages in `folder`."""
    path = os.pathsep.join(filter(None, (str(folder), os.environ.get("PYTHONPATH"))))
    command = [sys.executable, "-c", script, *map(str, arguments)]
    environment = os.environ | {"PYTHONPATH": path}
    process = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert process.returncode == 0, process.stderr


def install_mistral_common(folder):
    """Install the package into `folder`, and convert its vocabularies into subfolders."""
    options = ["--quiet", "--no-deps", "--no-compile", "--target", str(folder)]
    command = [sys.executable, "-m", "pip", "install", *options, *MISTRAL_COMMON]
    process = subprocess.run(command, capture_output=True, text=True)
    if process.returncode:
        pytest.skip(f"mistral-common cannot be installed: {process.stderr.strip()[-200:]}")
    run_with_packages(folder, CONVERT, folder)
    return folder


def load_mistral(folder, name, is_legacy=False):
    """Load a converted vocabulary. A legacy one puts a space after each special token."""
    backend = Tokenizer.from_file(str(folder / name / "tokenizer.json"))
    if is_legacy:
        steps = [normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")]
        backend.normalizer = normalizers.Sequence(steps)
        backend.pre_tokenizer = None
    return PreTrainedTokenizerFast(tokenizer_object=backend, bos_token="<s>", eos_token="</s>")


def load_llama3(shared_data):
    class Converter(TikTokenConverter):
        @staticmethod
        def load_tiktoken_bpe(tiktoken_url):
            lines = Path(tiktoken_url).read_bytes().splitlines()
            return {base64.b64decode(a): int(b) for a, b in (line.split() for line in lines)}

    named = {0: "begin_of_text", 1: "end_of_text", 6: "start_header_id", 7: "end_header_id"}
    named |= {8: "eom_id", 9: "eot_id", 10: "python_tag"}
    names = [f"<|{named.get(i, f'reserved_special_token_{i}')}|>" for i in range(256)]
    vocabulary = str(shared_data / "llama3" / "tokenizer.model")
    backend = Converter(vocab_file=vocabulary, extra_special_tokens=names).converted()
    return PreTrainedTokenizerFast(tokenizer_object=backend, bos_token=names[0], eos_token=names[9])


def load_smollm2(hub_model):
    return AutoTokenizer.from_pretrained(hub_model("HuggingFaceTB/SmolLM2-135M-Instruct"))
