"""The chat template of a model that can see, which may be made for its processor alone."""

from __future__ import annotations

from typing import Any

from cluster.checkpoint.model_files import (
    find_base_model,
    read_config_json,
    read_json_file,
    select_tokenizer_source,
)
from cluster.config import EngineConfig

_TEXT_AS_PARTS = (
    "{% set converted = namespace(messages=[]) %}{% for m in messages %}"
    "{% set parts = [{'type': 'text', 'text': m.content}] if m.content is string else m.content %}"
    "{% set converted.messages = converted.messages + [dict(m, content=parts)] %}"
    "{% endfor %}{% set messages = converted.messages %}"
)
"""Goes before SmolVLM's first template, which drops content that is not a list of parts."""


def select_template(config: EngineConfig, tokenizer: Any) -> Any:
    """Return the template to use in place of the tokenizer's, which is usually the same."""
    template = tokenizer.chat_template
    if config.chat_template:
        return template
    is_smolvlm = read_config_json(find_base_model(config) or config).get("model_type") == "idefics3"
    if config.images or is_smolvlm:  # The tokenizer's own template may know no images.
        saved = read_json_file(select_tokenizer_source(config), "chat_template.json")
        template = saved.get("chat_template") or template
    if is_smolvlm and isinstance(template, str) and "is string" not in template:
        return _TEXT_AS_PARTS + template
    return template
