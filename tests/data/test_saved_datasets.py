"""A folder from `save_to_disk` is read as `load_from_disk` reads it."""

import pytest
from datasets import Dataset, DatasetDict, load_from_disk

from cluster.data.files.reader import read_rows
from cluster.errors import InvalidInput

ROWS = [{"prompt": f"Question {i}", "responses": ["a", "b"]} for i in range(6)]


@pytest.mark.parametrize("scheme", ["", "file://"])
def test_only_the_shards_of_the_last_save_are_read(tmp_path, scheme):
    Dataset.from_list(ROWS[:2]).save_to_disk(tmp_path)
    Dataset.from_list(ROWS).save_to_disk(tmp_path, num_shards=3)
    load_from_disk(tmp_path).map(lambda _: {"prompt": "cached"})
    found = [(row.number, row.value) for row in read_rows(f"{scheme}{tmp_path}")]
    assert found == list(enumerate(ROWS, 1))


def test_a_dataset_dict_lists_its_splits(tmp_path):
    DatasetDict(train=Dataset.from_list(ROWS), test=Dataset.from_list(ROWS)).save_to_disk(tmp_path)
    with pytest.raises(InvalidInput, match="the splits test, train; pass the folder of one"):
        list(read_rows(tmp_path))
    assert [row.value for row in read_rows(tmp_path / "test")] == ROWS


def test_a_damaged_folder_names_the_file(tmp_path):
    Dataset.from_list(ROWS).save_to_disk(tmp_path, num_shards=2)
    shard = max(tmp_path.glob("*.arrow"))
    shard.write_bytes(shard.read_bytes()[:-40])
    with pytest.raises(InvalidInput, match=shard.name):
        list(read_rows(tmp_path))
    shard.unlink()
    with pytest.raises(InvalidInput, match=f"lacks its shard {shard.name}"):
        list(read_rows(tmp_path))
    (tmp_path / "state.json").write_text("{}")
    with pytest.raises(InvalidInput, match="does not list the shards"):
        list(read_rows(tmp_path))
