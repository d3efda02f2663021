"""The date that a chat template gets as today's, so that a chat has the same text on every day.

Transformers passes only plain data to a template, so a macro replaces its clock.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import Any

from cluster.data.text.learning import DATE_VARIABLE

DATE_FUNCTION = "strftime_now"
"""The function with which Transformers lets a template read the clock."""
FIXED_DATE = datetime(2024, 7, 26)
"""The date that Llama's templates write if they have no clock."""

_DIRECTIVES = (*"aAbBcCdDeFfgGhHIjklmMpPrRSTuUVwWxXyYzZ", "-d", "-m", "-H", "-I", "-j")
_FIELDS = {each: FIXED_DATE.strftime(f"%{each}") for each in _DIRECTIVES} | {"~": "%"}
_WRITE_FIXED_DATE = (
    "{% set fields = " + repr(_FIELDS) + " %}"
    "{% set parts = format.replace('%%', '%~').split('%') %}{{ parts[0] }}"
    "{% for part in parts[1:] %}{% set key = part[:2] if part[:1] == '-' else part[:1] %}"
    "{{ fields.get(key, '%' + key) + part[key | length :] }}{% endfor %}"
)
_WRITE_OWN_DATE = "{{ " + DATE_VARIABLE + " }}"


def with_fixed_date(
    tokenizer: Any, variables: Mapping[str, Any], tools: list[Any] | None = None
) -> dict[str, Any]:
    """Return `variables` and the arguments that keep `apply_chat_template` from reading the clock.

    A date among the variables is written as it is.
    """
    given = variables.get("chat_template")
    if DATE_FUNCTION not in str(given or tokenizer.chat_template):
        return dict(variables)
    body = _WRITE_OWN_DATE if DATE_VARIABLE in variables else _WRITE_FIXED_DATE
    # The empty expression keeps Jinja from removing a newline with which the template starts.
    macro = f"{{% macro {DATE_FUNCTION}(format) %}}{body}{{% endmacro %}}{{{{ '' }}}}"
    return {**variables, "chat_template": macro + tokenizer.get_chat_template(given, tools)}
