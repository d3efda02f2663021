"""Token ids for TRL's trainers, whose own rendering of a response can drop its reasoning."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from cluster.rlhf.policy import PolicyTokenizer

Row = Mapping[str, Any]
"""A `prompt` with its `completion`, or with `chosen` and `rejected`, each as messages."""


def has_markup(rows: Sequence[Row], tokenizer: PolicyTokenizer) -> bool:
    """Return whether any response has reasoning or a special token."""
    return not all(
        tokenizer.is_plain(row["prompt"], text)
        for row in rows
        for text in _get_responses(row).values()
    )


def tokenize_row(row: Row, tokenizer: PolicyTokenizer) -> dict[str, list[int]]:
    """Return the columns that SFTTrainer or DPOTrainer would make of a row."""
    columns = {}
    for name, text in _get_responses(row).items():
        encoding = tokenizer.encode(row["prompt"], text)
        ids = encoding.input_ids.tolist()
        columns["prompt_ids"] = ids[: encoding.prompt_len]
        columns[f"{name}_ids"] = ids[encoding.prompt_len :]
    if "completion" not in row:
        return columns
    prompt = columns["prompt_ids"]
    completion = columns["completion_ids"]
    mask = [0] * len(prompt) + [1] * len(completion)
    return {"input_ids": prompt + completion, "completion_mask": mask}


def accept_token_ids(dpo_trainer: Any) -> Any:
    """Return a DPOTrainer class that takes tokenized rows, as SFTTrainer does by itself."""

    class TokenizedDpoTrainer(dpo_trainer):  # type: ignore[misc]
        def _prepare_dataset(self, dataset: Any, _tokenizer: Any, args: Any, _name: str) -> Any:
            max_length = args.max_length
            return dataset.filter(lambda row: len(row["prompt_ids"]) < max_length)

    return TokenizedDpoTrainer


def _get_responses(row: Row) -> dict[str, str]:
    return {name: messages[0]["content"] for name, messages in row.items() if name != "prompt"}
