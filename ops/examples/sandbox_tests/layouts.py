"""Reads tests in the layouts that datasets store them in."""

import ast
import contextlib
import json
import secrets
from typing import Any, NamedTuple

from cluster.errors import IncompleteInput
from sandbox_tests.runner import digest

CALL_FUNCTION = """
import contextlib, json, sys
names = {{"__name__": "solution"}}
for module in ("typing", "collections", "itertools", "functools", "heapq", "bisect"):
    exec(f"from {{module}} import *; import math, {{module}}", names)
arguments = json.load(sys.stdin)
with contextlib.redirect_stdout(sys.stderr):
    exec(program, names)
    result = (names.get({name!r}) or getattr(names["Solution"](), {name!r}))(*arguments)
print(json.dumps(result))
"""


class Case(NamedTuple):
    """One test. `code` runs the text `program`, and `expected` never enters the sandbox."""

    code: str
    stdin: str
    kind: str
    expected: list[str]


def read_cases(tests: Any) -> list[Case]:
    """Return the tests of a row. Raises IncompleteInput for an unknown layout."""
    if isinstance(tests, str):
        with contextlib.suppress(ValueError):
            tests = json.loads(tests)
    try:
        match tests:
            case str():
                return [_read_script(tests)]
            case [str(), *_]:
                return [_read_script(each) for each in tests]
            case {"inputs": [_, *_], "outputs": [*outputs]} if not tests.get("assert_case"):
                pairs = zip(tests["inputs"], outputs, strict=True)
                return [_read_pair(*pair, tests.get("fn_name")) for pair in pairs]
            case [{"input": _, "output": _}, *_]:
                return [_read_pair(t["input"], t["output"], _find_function(t)) for t in tests]
    except (AttributeError, KeyError, SyntaxError, TypeError, ValueError):
        pass
    raise IncompleteInput(
        "the field `tests` must be a script with assertions, a list of assert statements, an "
        "object with equally many `inputs` and `outputs`, a list of objects with `input` and "
        "`output`, or the JSON text of one of these, and must have at least one test"
    )


def _find_function(test: dict[str, Any]) -> str | None:
    name: str | None = test.get("fn_name") or (test.get("metadata") or {}).get("func_name")
    if not name and not str(test.get("testtype") or test.get("type") or "stdin").startswith("std"):
        raise ValueError
    return name


def _read_script(script: str) -> Case:
    checks = (isinstance(n, ast.Assert | ast.Raise | ast.Call) for n in ast.walk(ast.parse(script)))
    if not any(checks) or "unittest.main" in script:
        raise ValueError
    proof = secrets.token_hex()  # Without it, code that exits before the tests would pass.
    code = f"exec(program); exec({script!r}); print(); print({proof!r})"
    return Case(code, "", "script", [digest(proof, "script")])


def _read_pair(given: Any, wanted: Any, name: str | None) -> Case:
    if not name:
        stdin, stdout = (v if isinstance(v, str) else "\n".join(v) for v in (given, wanted))
        return Case("exec(program)", stdin, "text", [digest(stdout, "text")])
    if isinstance(given, str):  # one JSON argument per line, and a JSON result
        given = [json.loads(line) for line in given.strip().split("\n") if line]
        results = [json.loads(wanted) if isinstance(wanted, str) else wanted]
    else:  # APPS and TACO wrap most results in a list
        results = [wanted, *(wanted if isinstance(wanted, list) and len(wanted) == 1 else ())]
    expected = [digest(json.dumps(result), "json") for result in results]
    return Case(CALL_FUNCTION.format(name=name), json.dumps([*given]), "json", expected)
