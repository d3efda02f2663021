"""What `run` rejects before it starts Ray, and configs without Serve's sections."""

import pytest
from click.testing import CliRunner

from cluster.cli import main


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("tiny python -m train", "put `--` before"),
        ("tiny --", "name the trainer's command"),
        ("tiny -- no-such-trainer", "'no-such-trainer' is not an executable"),
        ("tiny -- KEY=secret true", "'KEY' is not an executable; set variables before"),
        ("tiny -- ray job submit -- true", "starts the trainer elsewhere"),
        ("tiny --shared-gpus all --num-replicas 2 -- true", "omit --num-replicas"),
        ("missing.yaml -- true", "does not exist"),
    ],
)
def test_a_wrong_command_line_is_explained(line, message):
    result = CliRunner().invoke(main, ["run", *line.split()])
    assert result.exit_code == 2
    assert message in result.output


@pytest.mark.parametrize(
    ("text", "status", "message"),
    [
        ("engine: {model: tiny}", 0, "valid"),
        ("engine: {model: tiny}\nreplica: {shared_gpus: all}", 0, "valid"),
        ("engine: {model: tiny}\nreplica: {shared_gpus: [all, 0]}", 2, "write only `all`"),
        ("engine: {model: tiny}\nreward: {}", 2, "known keys: engine"),
    ],
)
def test_a_config_needs_only_the_arguments(tmp_path, text, status, message):
    file = tmp_path / "rewards.yaml"
    file.write_text(text)
    result = CliRunner().invoke(main, ["serve", str(file), "--check"])
    assert result.exit_code == status
    assert message in result.output
