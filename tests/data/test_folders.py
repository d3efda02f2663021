"""A folder's rows are all read, or an error names the file that would be left out."""

from pathlib import Path

import pyarrow
import pytest

from cluster.data.files.reader import read_rows
from cluster.errors import InvalidInput


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def save(*names):
    """Write files whose one row has their name."""
    for name in names:
        text = f"name,n\n{name},1\n" if "csv" in name.lower() else f'{{"name": "{name}"}}\n'
        data = text.encode()
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_bytes(pyarrow.compress(data, "zstd") if "zstd" in name else data)


def read_names(source):
    return [row.value["name"] for row in read_rows(source)]


@pytest.mark.parametrize(
    "names",
    [
        ["in/a.JSONL", "in/b.ndjson", "in/c.jsonl.zstd"],
        ["in/a.csv", "in/b.CSV"],
        ["in/train-0.jsonl", "in/train-1.jsonl"],
        ["in/latest.jsonl", "in/train.jsonl"],
        ["in/dev.jsonl", "in/test.jsonl"],
    ],
)
def test_all_data_files_are_read(names):
    save(*names, "in/README.md", "in/images.zip", "in/run.log.gz", "in/_unfinished/a.csv")
    assert read_names("in") == names


def test_links_are_followed_and_each_folder_is_read_once():
    save("in/run/a.jsonl", "elsewhere/b.jsonl")
    links = {"latest": "run", "more": "../elsewhere", "run/up": "..", "notes.md": "gone"}
    for name, target in links.items():
        Path("in", name).symlink_to(target)
    assert read_names("in") == ["elsewhere/b.jsonl", "in/run/a.jsonl"]


@pytest.mark.parametrize("source", ["in", "in/*"])
@pytest.mark.parametrize("name", ["b.jsonl", "part", "v1.2"])
def test_a_broken_link_is_refused(source, name):
    save("in/a.jsonl")
    Path("in", name).symlink_to("gone")
    with pytest.raises(InvalidInput, match=f"{name} is a link to gone"):
        read_names(source)


@pytest.mark.parametrize("name", ["b.csv", "b.arrow", "b.jsonl.lz4", "b.parquet.gz", "part-1.gz"])
def test_data_that_would_be_left_out_is_refused(name, tmp_path):
    save("in/a.jsonl", f"in/{name}")
    for source in ("in", (tmp_path / "in").as_uri()):
        with pytest.raises(InvalidInput, match=f"has {name} beside a.jsonl"):
            read_names(source)
    assert read_names("in/*.jsonl") == ["in/a.jsonl"]


@pytest.mark.parametrize(
    "names",
    [
        ["test.jsonl", "train.jsonl"],
        ["data/test_prefs-00000.jsonl", "data/train_prefs-00000.jsonl"],
        ["Train/a.jsonl", "validation/a.jsonl"],
        ["training_data_test.jsonl", "training_data_train.jsonl"],
        ["train_math/train.jsonl", "train_code/test.jsonl"],
        ["test/a.jsonl", "train/unit_test.jsonl"],
        ["code_eval_test.jsonl", "code_eval_train.jsonl"],
    ],
)
def test_a_folder_with_training_and_held_out_files_is_refused(names):
    save(*(f"in/{name}" for name in names))
    with pytest.raises(InvalidInput, match="different splits"):
        read_names("in")
    assert len(read_names("in/**/*.jsonl")) == 2


@pytest.mark.parametrize(
    "names",
    [
        ["train/a.jsonl", "train/test_cases.jsonl"],
        ["train_dev_tools.jsonl", "train_math.jsonl"],
        ["dev_tools/train-0.jsonl", "dev_tools/train-1.jsonl"],
    ],
)
def test_files_of_one_split_may_name_another(names):
    save(*(f"in/{name}" for name in names))
    assert len(read_names("in")) == 2


def test_metadata_and_a_volumes_own_folder_are_no_data():
    save("in/train.csv", "in/dataset_info.json", "in/dataset_infos.json", "in/lost+found/a.jsonl")
    assert read_names("in") == ["in/train.csv"]


def test_a_split_in_the_name_of_a_shared_subfolder_hides_no_mix():
    save("in/training_data/train.jsonl", "in/training_data/test.jsonl")
    with pytest.raises(InvalidInput, match="test"):
        read_names("in")
