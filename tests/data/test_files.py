"""Reading rows from every supported format and location, and writing them atomically."""

import bz2
import gzip
import json
import lzma
import os
import pickle
import sys
from functools import partial
from pathlib import Path

import pandas
import pyarrow.parquet
import pytest

from cluster.data.files import jsonl, parquet_writer
from cluster.data.files.jsonl import BrokenRow, Row
from cluster.data.files.outputs import check_outputs
from cluster.data.files.reader import parse_numbered, read_rows, read_unparsed
from cluster.data.files.row_output import row_writer
from cluster.errors import ConfigError, InvalidInput

ROWS = [{"a": 1, "tools": [{"x": "é"}]}, {"a": None, "tools": [{"y": 3}]}]
LINES = "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in ROWS)
zstd = partial(pyarrow.compress, codec="zstd", asbytes=True)


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def save_bytes(data, name="rows"):
    Path(name).write_bytes(data)
    return Path(name)


def write_rows(rows, name):
    with row_writer(Path(name)) as out:
        out.writelines(map(jsonl.to_json_line, rows))
    return Path(name)


def read_values(source):
    return [row.value for row in read_rows(source)]


COMPRESSORS = {
    "": bytes,
    ".gz": gzip.compress,
    ".bz2": bz2.compress,
    ".xz": lzma.compress,
    ".zst": zstd,
}


@pytest.mark.parametrize(("suffix", "compress"), COMPRESSORS.items())
def test_the_name_gives_the_compression_and_the_content_the_format(suffix, compress):
    assert read_values(write_rows(ROWS, "rows.parquet").rename(f"parquet.json{suffix}")) == ROWS
    assert read_values(save_bytes(compress(json.dumps(ROWS).encode()), f"array{suffix}")) == ROWS
    path = save_bytes(compress(LINES.encode("utf-16")), f"rows{suffix}")
    assert read_values(path) == ROWS
    assert read_values(path.absolute().as_uri()) == ROWS


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-32"])
def test_common_encodings_delimiters_and_line_endings_are_read(encoding):
    indented = "\n".join(json.dumps(row, indent=2, ensure_ascii=False) for row in ROWS)
    for text in (LINES, json.dumps(ROWS), indented, f"\n{indented}\n\n"):
        for line_end in ("\n", "\r\n"):
            assert read_values(save_bytes(text.replace("\n", line_end).encode(encoding))) == ROWS
    cells = [{"a": "1", "b": 'x\n"y"'}, {"a": None, "b": "é"}]
    for delimiter in ",;\t":
        table = 'a,b\r\n1,"x\n""y"""\r\n,é\r\n'.replace(",", delimiter)
        spaced = table.replace(delimiter, delimiter + " ")
        converted = table.replace("\r", "").replace("\n", "\r\n")  # also inside cells
        padded = table + delimiter * 3 + "\r\n"
        for text in (table, spaced, f"sep={delimiter}\r\n{table}", padded, converted):
            assert read_values(save_bytes(text.encode(encoding))) == cells


OBJECTS = b'{"a": 1}\n\n%b\n  \n{"a": 3}'
CSV = b",prompt,response\n0,Hi,Yes\n%b\n2,Hi,No\n3,Hi,No\n"
BROKEN_ROWS = [
    (OBJECTS, b'{"a": 1', "not JSON"),
    (OBJECTS, b"[1, 2]", "must be a JSON object, got list"),
    (OBJECTS, b'{"a": "\xff"}', "not UTF-8"),
    (OBJECTS, b"[" * 100_000, "not JSON"),
    (CSV, b"1,Hi,Yes, sure", "4 cells, but the header has 3"),
    (CSV, b"1,Hi,Caf\xe9", "not UTF-8 (byte 0xe9)"),
    (CSV, b"1,Hi,#NAME?", "`response` is #NAME?, which Excel writes"),
    (CSV, b"1,Hi," + b"a" * 32767, "exactly 32,767 characters, the limit of an Excel cell"),
]


@pytest.mark.parametrize(
    ("file", "line", "message"), BROKEN_ROWS, ids=[message for *_, message in BROKEN_ROWS]
)
def test_an_unparsable_row_reports_its_reason_and_does_not_affect_others(file, line, message):
    first, broken, *others = read_rows(save_bytes(file % line))
    assert broken.number == 3
    assert broken.text == line.decode("utf-8", "backslashreplace")
    assert message in broken.reason
    assert {type(row) for row in (first, *others)} == {Row}


@pytest.mark.parametrize("suffix", [".gz", ".bz2", ".xz", ".zst"])
def test_a_truncated_file_yields_its_rows_and_then_an_error(suffix):
    lines = b"".join(b'{"a": %d}\n' % n**3 for n in range(60_000))
    *rows, last = read_rows(save_bytes(COMPRESSORS[suffix](lines)[:-2000], f"rows{suffix}"))
    assert len(rows) > 40_000
    assert [row.value["a"] for row in rows] == [n**3 for n in range(len(rows))]
    assert "is truncated" in last.reason


@pytest.mark.parametrize("suffix", [".gz", ".bz2", ".xz"])
@pytest.mark.parametrize("n_zeros", [0, 4, 2**17])
def test_streams_are_read_across_their_padding(suffix, n_zeros):
    stream = COMPRESSORS[suffix](LINES.encode()) + bytes(n_zeros)
    assert read_values(save_bytes(stream * 2, f"rows{suffix}")) == ROWS * 2


@pytest.mark.parametrize("suffix", [".gz", ".bz2", ".xz", ".zst"])
def test_a_damaged_second_stream_raises(suffix):
    stream = COMPRESSORS[suffix](LINES.encode() * 999)
    with pytest.raises(InvalidInput, match="cannot be read") as raised:
        read_values(save_bytes(stream + b"?" + stream[1:], f"rows{suffix}"))
    assert "from its name" not in raised.value.message


@pytest.mark.parametrize(
    ("name", "data", "message"),
    [
        ("a.gz", gzip.compress(b"[%s]" % (b"{}," * 9999), mtime=0)[:-9], "Compressed file ended"),
        ("a.xz", lzma.compress(LINES.encode() * 9)[:-30] + b"\1" * 30, "cannot be read"),
        ("a.gz", LINES.encode(), "Not a gzipped file"),
        ("a.zst", LINES.encode(), "remove .zst from its name"),
        ("a.zst", b"\x28\xb5\x2f\xfd\x00\xa8\x19\x00\x00{}\n", "with `zstd -d --long=31`$"),
    ],
    ids=["truncated", "damaged", "plain", "plain zstd", "long window"],
)
def test_a_file_that_cannot_be_decompressed_raises(name, data, message):
    with pytest.raises(InvalidInput, match=message):
        read_values(save_bytes(data, name))


@pytest.mark.parametrize("suffix", [".bz2", ".xz", ".zst", ".GZ"])
def test_an_output_that_could_not_be_read_again_is_refused(suffix):
    with pytest.raises(ConfigError, match=r"end its name in \.gz"):
        check_outputs([Path(f"a.jsonl{suffix}")])


@pytest.mark.parametrize(("encoding", "bad"), [("utf-8", b"\xff"), ("utf-16-le", b"\0\xd8")])
@pytest.mark.parametrize(
    "text",
    [
        '{"a": "1"}\n{"a": "?"}\n{"a": "é"}\n',
        ' [{"a": "1"} ,\n{"a": "?"}, {"a": "é"}]',
        '{\n"a": "1"}\n{\n"a": "?"}\n{\n"a": "é"}\n',
        "a,\n1,\n?,\né,\n",
    ],
)
def test_a_bad_byte_costs_only_its_row(text, encoding, bad):
    data = f"\ufeff{text}".encode(encoding).replace("?".encode(encoding), bad)
    first, broken, last = read_rows(save_bytes(data))
    assert [first.value, last.value] == [{"a": "1"}, {"a": "é"}]
    assert "save the file as UTF-8" in broken.reason


def test_a_nul_in_a_cell_is_part_of_its_text():
    assert read_values(save_bytes(b"a,b\n1,x\0y\n")) == [{"a": "1", "b": "x\0y"}]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
@pytest.mark.parametrize("text", ['{"a": "1", "b": "2"}\n' * 30, "a,b\n" + "1,2\n" * 30])
def test_standard_input_gives_rows_before_it_ends(monkeypatch, text, encoding):
    read_end, write_end = os.pipe()
    with open(read_end) as stdin, open(write_end, "wb", buffering=0) as pipe:
        monkeypatch.setattr(sys, "stdin", stdin)
        pipe.write(text.encode(encoding))
        assert next(read_rows("-")).value == {"a": "1", "b": "2"}


def test_unparsed_rows_can_be_skipped_and_keep_their_bytes():
    pyarrow.parquet.write_table(pyarrow.table({"a": [None, b"\xff"]}), "a.parquet")
    save_bytes(b'\n{"a":1}\n', "b.jsonl")
    rows = [parse_numbered(row) for row in read_unparsed(".", skip=1)]
    assert rows == [Row(2, {"a": b"\xff"}), Row(4, {"a": 1})]
    assert {row.folder for row in rows} == {os.getcwd()}


def test_an_unparsed_row_can_be_pickled_however_deep_it_is():
    [row] = read_unparsed(save_bytes(b'[{"a": %b%b}]' % (b"[" * 700, b"]" * 700)))
    assert type(parse_numbered(pickle.loads(pickle.dumps(row)))) is BrokenRow


def test_row_numbers_continue_across_the_sorted_files_of_a_folder(tmp_path):
    Path("sub").mkdir()
    save_bytes(lzma.compress(b'{"a": 4}\n'), "b.jsonl.xz")
    save_bytes(b'\n [{"a": 5}, 6]', "sub/c.json")
    for name in ("a.jsonl", ".hidden.jsonl", "notes.txt"):
        save_bytes(b'{"a": 1}\n\n{"a": 3}\n', name)
    *rows, broken = read_rows(tmp_path)
    assert rows == [Row(n, {"a": n}) for n in (1, 3, 4, 5)]
    assert type(broken) is BrokenRow
    assert list(read_rows("*.jsonl*")) == rows[:3]
    assert list(read_rows(f"file://{tmp_path}/a.jsonl")) == rows[:2]
    assert list(read_rows(f"file://{tmp_path}")) == [*rows, broken]


UNREADABLE_INPUTS = [
    ("none.jsonl", "'none.jsonl' not found"),
    (".", "has no data file"),
    ("some-org/some-data:test", "some-org/some-data:test is neither a local file nor"),
    (b"\n \n", "has no rows"),
    (b'{"a": 1,\n"b": }', "as multi-line JSON objects, starting at line 1:"),
    (b'Run 7,,\nid,Prompt,Response\n1,Hi,"Yes\n', "as CSV, starting at line 3:"),
    (b'a,b\n1,"x\n2,y\n', "as CSV, starting at line 2:"),
    (b"a,\xe9\n1,2\n", r"line 1: the row is not UTF-8 \(byte 0xe9\)"),
    (b"PK\3\4\0\0\0\0", "is a zip or Excel file"),
    (gzip.compress(LINES.encode(), mtime=0), "end its name in one of .gz"),
    (b"a,a\n1,2\n", "line 1 has an empty or duplicate column name"),
    (b"text\n" * 30, "is not JSON lines: none of its first 20 lines"),
    (b"\x7fELF\0\0\0\n", "is binary"),
    (b'[{"a": 1}, ', r"cannot parse rows\.jsonl as a JSON array"),
    (b"PAR1 and nothing more", "cannot read the Parquet file"),
]


@pytest.mark.parametrize(
    ("source", "message"), UNREADABLE_INPUTS, ids=[message for _, message in UNREADABLE_INPUTS]
)
def test_an_input_without_readable_rows_raises(source, message):
    with pytest.raises(InvalidInput, match=message):
        read_values(save_bytes(source, "rows.jsonl") if isinstance(source, bytes) else source)


@pytest.mark.parametrize(("name", "decompress"), [("a.jsonl", bytes), ("a.gz", gzip.decompress)])
def test_non_ascii_text_is_escaped_only_if_utf_8_cannot_encode_it(name, decompress):
    data = write_rows([{"a": "é"}, {"a": "\ud800"}], name).read_bytes()
    assert decompress(data).decode() == '{"a": "é"}\n{"a": "\\ud800"}\n'


def test_parquet_stores_a_missing_column_as_null(monkeypatch):
    monkeypatch.setattr(parquet_writer, "BATCH_ROWS", 1)  # the schemas of all batches are merged
    rows = [{"a": [{}, {"low": -1.0}]}, {"a": [None], "b": {}}]
    assert write_rows(rows, "a.parquet").read_bytes() == write_rows(rows, "b.parquet").read_bytes()
    assert read_values("a.parquet") == [rows[0] | {"b": None}, rows[1]]


FAILING_WRITES = [
    ("out.jsonl", {(1, 2): "no JSON"}, TypeError, "keys must be"),
    ("out.parquet", {(1, 2): "no JSON"}, TypeError, "keys must be"),
    ("out.parquet", "\ud800", InvalidInput, "UTF-8 cannot encode"),
]


@pytest.mark.parametrize(("name", "value", "error", "message"), FAILING_WRITES)
def test_a_failed_write_leaves_only_the_old_file(name, value, error, message):
    save_bytes(b"old", name)
    with pytest.raises(error, match=message):
        write_rows([{"a": "text"}, {"a": value}], name)
    assert [path.read_bytes() for path in Path().iterdir()] == [b"old"]


def test_a_file_appears_only_when_complete_and_a_symlink_is_preserved():
    Path("link").symlink_to("target")
    with row_writer(Path("link")) as out:
        out.write(LINES)
        assert not Path("target").exists()
    assert Path("link").is_symlink() is True
    assert read_values("target") == ROWS


def test_writing_parquet_without_pyarrow_names_the_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "pyarrow.parquet", None)
    with pytest.raises(ConfigError, match=r"pip install .*\[data\]"):
        write_rows(ROWS, "out.parquet")


@pytest.mark.parametrize("name", ["rows.csv", "rows.tsv", "rows.csv.gz"])
def test_a_csv_output_is_a_table_that_pandas_and_the_reader_read(name):
    text = ' a,\t"é"\r\nb\rc'
    path = write_rows([{"response": text, "reward": 0.1}, {"rewards": [1.5, None]}], name)
    table = pandas.read_csv(path, sep="\t" if "tsv" in name else ",")
    assert list(table) == ["response", "reward", "rewards"]
    assert table.response[0] == text
    assert table.reward[0] == 0.1
    assert table.rewards[1] == "[1.5, null]"
    assert read_values(path) == [
        {"response": text, "reward": "0.1", "rewards": None},
        {"response": "", "reward": None, "rewards": "[1.5, null]"},
    ]


TITLES = [
    "Run 7\n",
    "Run 7{0}{0}\nMay{0}{0}\n{0}{0}\n",
    "\nRun 7, May, Rome\t|;\n\n",
    "Exported by:{0}Ann{0}\n",
    "Run 7{0}{0}May\n",
    "{0}Run 7{0}\n",
    '"Run 7\nof May"{0}{0}\n',
    '"Run 7" of May\n',
    "sep={0}\nRun 7\n",
]


@pytest.mark.parametrize("title", TITLES)
@pytest.mark.parametrize(
    ("delimiter", "newline", "encoding", "suffix"),
    [
        (",", "\n", "utf-8", "csv"),
        (";", "\r\n", "utf-8-sig", "csv"),
        ("\t", "\r\n", "utf-16", "txt"),
    ],
)
def test_title_lines_are_skipped_with_one_warning(
    title, delimiter, newline, encoding, suffix, tmp_path, caplog
):
    table = 'id{0}Prompt{0}Response\n1{0}Hi{0}"Yes\nNo"\n2{0}Hi\n'
    text = (title + table).format(delimiter).replace("\n", newline)
    path = save_bytes(text.encode(encoding), str(tmp_path / f"rows.{suffix}"))
    header_line = title.count("\n") + 1

    row, broken = read_rows(path)

    assert row == Row(header_line + 1, {"id": "1", "Prompt": "Hi", "Response": "Yes\nNo"})
    assert broken.number == header_line + 3
    assert list(read_rows(path)) == [row, broken]
    [warning] = caplog.messages
    assert f"column names in line {header_line}." in warning


@pytest.mark.parametrize(
    ("text", "values"),
    [
        ("q,a\nquestion,answer\n", {"q": "question", "a": "answer"}),
        (",q,a\n0,question,answer\n", {"index": "0", "q": "question", "a": "answer"}),
        ('q,a\nx,"y\ninput;output;z\n"\n', {"q": "x", "a": "y\ninput;output;z\n"}),
        ("q,a\nx;y;input;output;z,b\n", {"q": "x;y;input;output;z", "a": "b"}),
        ('q,"a, b"\ninput,output\n', {"q": "input", "a, b": "output"}),
        ("prompt\ninput|output\n", {"prompt": "input|output"}),
    ],
)
def test_a_header_is_no_title_because_a_row_has_column_names(text, values, caplog):
    assert read_values(save_bytes(text.encode(), "rows.csv")) == [values]
    assert not caplog.messages


def test_a_title_with_a_comma_may_be_as_wide_as_the_table():
    text = b"Exported Jan 4, 2027\nprompt,response\nHi,Yes\n"
    assert read_values(save_bytes(text, "rows.csv")) == [{"prompt": "Hi", "response": "Yes"}]


def test_a_title_above_unknown_column_names_is_suggested_as_the_cause():
    first, _ = read_rows(save_bytes(b"Run 7\nq,a\nHi,Yes\n", "rows.csv"))
    assert first.reason.endswith("delete the first line if it is a title")


@pytest.mark.parametrize(
    ("table", "empty"),
    [
        ("prompt,response,note\nHi,,", ["response"]),
        ("prompt,Completion,prediction\nHi,,12", ["Completion"]),
        ("prompt,chosen,rejected\nHi,Yes,", ["rejected"]),
        ("prompt,response,chosen,rejected\nHi,,,", ["response"]),
        ("prompt,response,chosen,rejected\nHi,,Yes,No", []),
        ("prompt,response,completion\nHi,,Yes", []),
        ("prompt,response,answer\nHi,Yes,", []),
    ],
)
def test_an_empty_response_in_csv_is_text_unless_another_column_has_it(table, empty):
    [row] = read_values(save_bytes(table.encode(), "rows.csv"))
    assert [name for name, cell in row.items() if cell == ""] == empty
