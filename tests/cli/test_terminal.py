"""Text from rows and responses is shown as text, and cannot control the terminal."""

import json

from click.testing import CliRunner

from cluster.cli import main
from cluster.cli.terminal import table, text_console
from cluster.errors import InvalidInput

TEXT = "é\x1b[2J\r\x9b\u202e"
SHOWN = r"é\x1b[2J\r\x9b\u202e"


def test_an_error_escapes_controls_when_it_is_printed():
    error = InvalidInput(f"{TEXT}\nnext")
    assert str(error) == f"{SHOWN}\nnext"
    assert error.message == f"{TEXT}\nnext"


def test_a_table_escapes_controls(capsys):
    text_console(width=100).print(table(None, ["response"], [], [[TEXT]]))
    assert SHOWN in capsys.readouterr().out


def test_the_report_of_a_command_escapes_controls(random_checkpoint):
    rows = "\n".join(map(json.dumps, [{"prompt": "Hi", "response": "Yes"}, {TEXT: "x"}]))
    done = CliRunner().invoke(main, f"score - --model {random_checkpoint}", input=rows, color=True)
    assert done.exit_code == 1
    assert SHOWN in done.stderr
