"""The commands that score a table keep its other columns."""

from datetime import datetime
from decimal import Decimal

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from cluster import EngineConfig, annotate_file, score_file

TABLE = pa.table(
    {
        "prompt": ["What is 7 + 5?"],
        "response": ["12"],
        "created": pa.array([datetime(2026, 1, 2, 3, 4, 5)], pa.timestamp("ms", "UTC")),
        "extra_info": [{"price": Decimal("1.50"), "blob": b"\xff"}],
    }
)


def assert_keeps_columns(command, folder, checkpoint):
    pq.write_table(TABLE, folder / "in.parquet")
    config = EngineConfig(model=str(checkpoint), device="cpu")

    command(str(folder / "in.parquet"), folder / "out.parquet", config=config)

    scored = pq.read_table(folder / "out.parquet")
    assert scored.select(TABLE.column_names).equals(TABLE)
    assert scored["reward"].null_count == 0


def test_a_scored_table_has_its_columns_with_their_types(tmp_path, smallest_checkpoint):
    assert_keeps_columns(score_file, tmp_path, smallest_checkpoint)


@pytest.mark.ray
def test_so_has_an_annotated_table(tmp_path, smallest_checkpoint, ray_cluster):
    assert_keeps_columns(annotate_file, tmp_path, smallest_checkpoint)
