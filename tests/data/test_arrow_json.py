"""Arrow's JSON type is decoded by the schema, and rows of mixed types can be written back."""

import json

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from datasets import Dataset
from hypothesis import given, settings
from hypothesis import strategies as st
from support.public_templates import answer, call, result, user

from cluster.data.files import parquet_writer
from cluster.data.files.reader import read_rows
from cluster.data.files.row_output import row_writer

EPISODE = [call({"city": "Rome", "unit": None}), result("sunny"), answer('{"rain": false}')]


def read_values(path):
    return [row.value for row in read_rows(path)]


@pytest.mark.parametrize(
    "row",
    [
        {"prompt": [user("Rain?")], "completion": EPISODE},
        {"prompt": "[1]", "rejected": EPISODE, "info": {"turns": [EPISODE], "text": '"a"'}},
    ],
)
def test_a_table_of_datasets_reads_like_json_lines(tmp_path, row):
    table = Dataset.from_dict({k: [v] for k, v in row.items()}, on_mixed_types="use_json")
    assert "json" in str(table.data.table.schema.types)
    table.to_parquet(tmp_path / "a.parquet")
    assert read_values(tmp_path / "a.parquet") == [row]


@pytest.mark.parametrize("has_arrow_schema", [True, False])
def test_invalid_json_costs_only_its_row(tmp_path, has_arrow_schema):
    table = pa.table({"a": pa.array(['"x"', "{", None], pa.json_())})
    pq.write_table(table, tmp_path / "a.parquet", store_schema=has_arrow_schema)
    first, broken, last = read_rows(tmp_path / "a.parquet")
    assert first.value == {"a": "x"}
    assert last.value == {"a": None}
    assert "`a` has Arrow's JSON type" in broken.reason


@pytest.mark.parametrize("batch_rows", [1, 4])
def test_a_column_of_mixed_types_is_written_as_json(tmp_path, monkeypatch, batch_rows):
    monkeypatch.setattr(parquet_writer, "BATCH_ROWS", batch_rows)
    rows = [{"id": i, "label": label} for i, label in enumerate([1, "1", {"a": {}}, None])]
    with row_writer(tmp_path / "a.parquet") as sink:
        sink.writelines(json.dumps(row) + "\n" for row in rows)
    assert read_values(tmp_path / "a.parquet") == rows
    assert pq.read_schema(tmp_path / "a.parquet").field("id").type == pa.int64()


def write_values(path, rows, source=None):
    with row_writer(path, source=source) as sink:
        sink.writelines(json.dumps(row) + "\n" for row in rows)
    return path


KEYS = st.sampled_from(["a", "b", "", "tools", "tool_calls"])
VALUES = st.recursive(
    st.sampled_from([None, True, 0, 3, 3.0, 0.5, -(2**63), "", "3", '{"a": 1}', "é"]),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(KEYS, inner, max_size=3),
    max_leaves=8,
)
ROWS = st.builds(lambda a, tools: {"a": a, "tools": tools}, VALUES, VALUES)
TABLES = st.lists(ROWS, min_size=1, max_size=3)


@settings(derandomize=True, deadline=None, max_examples=150)
@given(rows=TABLES, others=TABLES)
def test_every_value_reads_back_as_it_was(tmp_path_factory, rows, others):
    folder = tmp_path_factory.mktemp("table")
    first = write_values(folder / "a.parquet", rows)
    with_known_types = write_values(folder / "b.parquet", rows + others, source=first)

    assert json.dumps(read_values(first)) == json.dumps(rows)
    assert json.dumps(read_values(with_known_types)) == json.dumps(rows + others)
    assert json.dumps(list(Dataset(pq.read_table(first)))) == json.dumps(rows)


@pytest.mark.parametrize("value", [2**70, json.loads('{"a":' * 90 + "1" + "}" * 90)])
def test_a_value_that_no_other_type_holds_is_json(tmp_path, value):
    assert read_values(write_values(tmp_path / "a.parquet", [{"a": value}])) == [{"a": value}]


def test_only_the_part_that_differs_is_json(tmp_path):
    rows = [{"calls": [{"name": "f", "arguments": each}]} for each in ({"days": 3}, {})]
    schema = pq.read_schema(write_values(tmp_path / "a.parquet", rows))
    assert schema.types == [pa.list_(pa.struct({"name": pa.string(), "arguments": pa.json_()}))]
