"""The built-in prompts of judges, and the labels that they ask for."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import replace

from cluster.config.judges import JudgeConfig

SCORE_PROMPT = """\
Rate how well the response answers the chat: how correct, complete and helpful it is.

<chat>
{{ chat }}
</chat>

<response>
{{ response }}
</response>

Explain your rating in a few sentences. Then end with a line of its own, \
`Score: N`, where N is a whole number from 1 (useless) to 10 (perfect)."""
PAIR_PROMPT = """\
Which of two responses answers the chat better: more correct, complete and helpful?

<chat>
{{ chat }}
</chat>

<response_1>
{{ first }}
</response_1>

<response_2>
{{ second }}
</response_2>

Explain your choice in a few sentences. Then end with a line of its own: \
`Better: 1`, `Better: 2` or `Better: tie`."""
RUBRIC_PROMPT = """\
Rate how well the response answers the chat, by each criterion of the rubric.

<chat>
{{ chat }}
</chat>

<response>
{{ response }}
</response>

<rubric>
{{ rubric }}
</rubric>

Answer in JSON: a `reason` of a few sentences, then the score of each criterion by its name."""

# The material comes before the question, so that the inputs of one conversation share a prefix.
_CHAT = "<chat>\n{{ chat }}\n</chat>\n\n"
_RESPONSE = _CHAT + "<response>\n{{ response }}\n</response>\n\n"
_CRITERION = (
    "A criterion follows the chat and the response. It is met if it describes the response, even "
    "if what it describes is a fault.\n\n"
    + _RESPONSE
    + "<criterion>\n{{ criterion }}\n</criterion>\n\n"
)
CRITERION_PROMPT = _CRITERION + (
    "Is the criterion met? Explain in a few sentences. Then end with a line of its own: "
    "`Verdict: Yes` or `Verdict: No`."
)
HOSTED_CRITERION_PROMPT = _CRITERION + "Is it met? Reply with Yes or No."
HOSTED_SCORE_PROMPT = _RESPONSE + (
    "How correct, complete and helpful is the response? Reply with one digit: 1 (useless), 2, 3, 4 "
    "or 5 (perfect)."
)
HOSTED_PAIR_PROMPT = _CHAT + (
    "<response_A>\n{{ first }}\n</response_A>\n\n<response_B>\n{{ second }}\n</response_B>\n\n"
    "Which response is more correct, complete and helpful? Reply with one letter: A or B."
)


def apply_defaults(config: JudgeConfig) -> JudgeConfig:
    """Return the settings with the labels and the complete prompt that the judge uses."""
    config = replace(config, labels=config.labels or _get_default_labels(config))
    return config if config.messages else replace(config, prompt=_build_prompt(config))


def _get_default_labels(config: JudgeConfig) -> Mapping[str, float] | None:
    if config.criteria:
        return {"Yes": 1.0, "No": 0.0}
    if config.app and config.is_pairwise:
        return {"A": 1.0, "B": 0.0}
    if config.app and not config.has_own_prompt:
        return {str(grade): float(grade) for grade in range(1, 6)}
    return None


def _build_prompt(config: JudgeConfig) -> str:
    if config.rubric:
        return config.prompt or RUBRIC_PROMPT
    source = config.prompt or _get_default_prompt(config)
    if not config.json_verdict or "json" in source.lower():
        return source
    if config.labels:
        verdict = f"`verdict`, one of {json.dumps(list(config.labels), ensure_ascii=False)}"
    elif config.is_pairwise:
        verdict = '`better`, which is "1", "2" or "tie"'
    else:
        verdict = "`score`" if config.prompt else "`score`, from 1 (useless) to 10 (perfect)"
    task = config.prompt or source.rpartition("\n\n")[0]
    if config.criteria and not config.prompt:
        task += "\n\nIs the criterion met?"
    return f"{task}\n\nAnswer in JSON: a `reason` of a few sentences, then {verdict}."


def _get_default_prompt(config: JudgeConfig) -> str:
    if config.criteria:
        return HOSTED_CRITERION_PROMPT if config.app else CRITERION_PROMPT
    if config.is_pairwise:
        return HOSTED_PAIR_PROMPT if config.app else PAIR_PROMPT
    return HOSTED_SCORE_PROMPT if config.app else SCORE_PROMPT
