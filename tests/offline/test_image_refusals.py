"""What cannot be combined with a model that sees images."""

import pytest
from click.testing import CliRunner

from cluster import ClusterConfig
from cluster.cli import main
from cluster.config.loader import parse_config
from cluster.errors import ConfigError
from cluster.serving.config_checks import check_cluster_config


@pytest.mark.parametrize(
    "command", ["score rows.jsonl", "annotate rows.jsonl out.jsonl", "evaluate pairs rows.jsonl"]
)
def test_commands_for_files_refuse_the_setting(command, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "rows.jsonl").write_text('{"prompt": "Hi", "chosen": "Yes", "rejected": "No"}\n')

    done = CliRunner().invoke(main, [*command.split(), "--model", "tiny", "--images"])

    assert done.exit_code
    assert "scored only as text" in done.output


def test_the_vllm_backend_refuses_the_setting():
    settings = {"engine": {"images": True, "numerics": "fast"}, "replica": {"backend": "vllm"}}
    with pytest.raises(ConfigError, match=r"engine\.images .* reads only text"):
        check_cluster_config(parse_config(ClusterConfig, settings))
