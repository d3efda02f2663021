"""Runs verl's tool loop and slime's ReTool and Search-R1 examples with a scripted policy.

The trainers' own code parses the calls, runs the tools, joins the tokens and calls the hook. Each
function returns the chats that the script and the tools wrote, and their rewards.
"""

import asyncio
import json
import sys
from collections.abc import Iterator, Sequence
from importlib import import_module
from importlib.metadata import distribution
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

from trainers.reward_code.calls import Chat, run_verl
from transformers import AutoConfig, AutoTokenizer, GenerationConfig

QUESTION = {"role": "user", "content": "What is 7 + 5?"}
TOOL_FILE = '''
from verl.tools.function_tool import function_tool

@function_tool
def look_up(query: str) -> str:
    """Looks up a fact.

    Args:
        query: What to look up.
    """
    return FACTS[query]
'''
FACTS = {"sum": "12", "quote": 'Ada wrote "7 + 5 = 12".\nSee page 3.', "json": '{"sum": 12}'}
PARAMETERS = {
    "type": "object",
    "properties": {"query": {"type": "string", "description": "What to look up."}},
    "required": ["query"],
}
FUNCTION = {"name": "look_up", "description": "Looks up a fact.", "parameters": PARAMETERS}
EPISODES: list[list[list[str]]] = [[], [["sum"]], [["quote"], ["json"]], [["sum", "quote"]]]
"""The queries of each turn before the answer."""
REASONING = "Look it up."
ANSWER = "It is 12."


class Family(NamedTuple):
    """A kind of policy: TRL's name for its template, and verl's for its model and tool format."""

    template: str
    model_type: str
    tool_format: str
    tokens: list[str]
    stops: list[str]


_CHATML = ["<|im_start|>", "<|im_end|>", "<|endoftext|>"]
_HARMONY = [f"<|{name}|>" for name in "start end message channel constrain call return".split()]  # noqa: SIM905
FAMILIES = {
    "Qwen": Family("qwen2_5", "qwen2", "hermes", _CHATML, ["<|im_end|>", "<|endoftext|>"]),
    "Qwen base": Family("qwen2_5", "qwen2", "hermes", _CHATML, ["<|endoftext|>"]),
    "gpt-oss": Family("gptoss", "gpt_oss", "gpt-oss", _HARMONY, ["<|return|>", "<|call|>"]),
}


def run_verl_tools(policy: Any) -> Iterator[tuple[str, list[Chat], list[float]]]:
    for name, family in FAMILIES.items():
        yield name, *call_verl_tool_loop(policy.name_or_path, family, Path.cwd())


def run_slime_tools(policy: Any) -> Iterator[tuple[str, list[Chat], list[float]]]:
    for name in SLIME_EXAMPLES:
        yield name, *call_slime_example(policy.name_or_path, name, Path.cwd())


def save_policy(vocabulary: str, family: Family, folder: Path) -> str:
    """Save a policy without weights: a real vocabulary with the family's template and tokens."""
    tokenizer = AutoTokenizer.from_pretrained(vocabulary)
    tokenizer.add_tokens(family.tokens, special_tokens=True)
    templates = distribution("trl").locate_file("trl/chat_templates")  # TRL may be hidden.
    tokenizer.chat_template = (templates / f"{family.template}.jinja").read_text()
    tokenizer.bos_token = None
    tokenizer.eos_token = family.stops[0]
    tokenizer.pad_token = "<|endoftext|>"
    tokenizer.save_pretrained(folder)
    AutoConfig.for_model(family.model_type, architectures=["ForCausalLM"]).save_pretrained(folder)
    stop_ids = tokenizer.convert_tokens_to_ids(family.stops)
    GenerationConfig(eos_token_id=stop_ids).save_pretrained(folder)
    return str(folder)


def call_verl_tool_loop(
    vocabulary: str, family: Family, work: Path
) -> tuple[list[Chat], list[float]]:
    policy = save_policy(vocabulary, family, work / family.template / family.stops[0][2:-2])
    tokenizer = AutoTokenizer.from_pretrained(policy)
    file = work / "tools.py"
    file.write_text(f"FACTS = {FACTS!r}\n{TOOL_FILE}")
    is_harmony = family.tool_format == "gpt-oss"  # It makes one call per turn.
    episodes = [each for each in EPISODES if not (is_harmony and any(len(q) > 1 for q in each))]
    write = _write_harmony if is_harmony else _write_hermes
    turns = [
        tokenizer.encode(text, add_special_tokens=False)
        for episode in episodes
        for text in write(episode, family.stops[0])
    ]
    settings = {
        "agent.default_agent_loop": "tool_agent",
        "multi_turn.format": family.tool_format,
        "multi_turn.function_tool_path": file,
        "multi_turn.max_parallel_calls": 2,
        # verl 0.10 stops if its own tokens between turns differ from the template's.
        "multi_turn.tokenization_sanity_check_mode": "disable",
    }
    overrides = [f"actor_rollout_ref.rollout.{key}={value}" for key, value in settings.items()]
    rewards = run_verl([[QUESTION]] * len(episodes), turns, policy, work, overrides)
    return [_build_chat(episode, is_harmony) for episode in episodes], rewards


def _write_hermes(episode: Sequence[Sequence[str]], stop: str) -> Iterator[str]:
    for queries in episode:
        calls = (json.dumps({"name": "look_up", "arguments": {"query": q}}) for q in queries)
        yield "\n".join(f"<tool_call>\n{call}\n</tool_call>" for call in calls) + stop
    yield ANSWER + stop


def _write_harmony(episode: Sequence[Sequence[str]], stop: str) -> Iterator[str]:
    reasoning = f"<|channel|>analysis<|message|>{REASONING}<|end|><|start|>assistant"
    for [query] in episode:
        yield f"{reasoning}{_write_harmony_call(query)}<|call|>"
    yield f"<|channel|>final<|message|>{ANSWER}{stop}"


def _write_harmony_call(query: str) -> str:
    """Write a call as verl expects it. The chat template would not, so it is scored as text."""
    header = "<|channel|>commentary to=functions.look_up <|constrain|>json<|message|>"
    return header + json.dumps({"query": query})


def _build_chat(episode: Sequence[Sequence[str]], is_harmony: bool) -> Chat:
    messages: list[dict[str, Any]] = [QUESTION]
    for queries in episode:
        functions = [{"name": "look_up", "arguments": {"query": query}} for query in queries]
        calls = [{"type": "function", "function": function} for function in functions]
        structured = {"content": "", "tool_calls": calls}
        as_text = {"content": _write_harmony_call(queries[0]), "reasoning_content": REASONING}
        messages.append({"role": "assistant", **(as_text if is_harmony else structured)})
        messages += [{"role": "tool", "content": FACTS[query]} for query in queries]
    messages.append({"role": "assistant", "content": ANSWER})
    return Chat(messages, [{"type": "function", "function": FUNCTION}])


_CODE = "<code>print(7 + 5)</code><|im_end|>"
_SEARCH = "<search>7 + 5</search>"
_BOXED = "Answer: \\boxed{12}<|im_end|>"
SLIME_EXAMPLES = {
    "ReTool": (
        "retool/generate_with_retool",
        [[_BOXED], [_CODE, _BOXED], ["Hm.<|im_end|>", _CODE, _CODE, _BOXED]],
    ),
    "Search-R1": (
        "search-r1/generate_with_search",
        [["<answer>12</answer>"], [_SEARCH, "<answer>12</answer>"], [_SEARCH, _SEARCH]],
    ),
}
"""Each example's module, and the policy's turns in each episode."""


def call_slime_example(vocabulary: str, name: str, work: Path) -> tuple[list[Chat], list[float]]:
    import slime
    from slime.rollout.sglang_rollout import generate_and_rm
    from slime.utils.data import Dataset

    path, episodes = SLIME_EXAMPLES[name]
    file = Path(slime.__file__).parents[1] / "examples" / path
    sys.path.append(str(file.parent))
    example: Any = import_module(file.name)
    policy = save_policy(vocabulary, FAMILIES["Qwen"], work / "slime")
    tokenizer = AutoTokenizer.from_pretrained(policy)
    execute = example.execute_predictions
    script = iter(turn for episode in episodes for turn in episode)
    chats: list[Chat] = []

    async def generate(*_: Any) -> dict[str, Any]:
        text = next(script)
        chats[-1].messages.append({"role": "assistant", "content": text.removesuffix("<|im_end|>")})
        logprobs = [(-1.0, id_) for id_ in tokenizer.encode(text, add_special_tokens=False)]
        info = {"finish_reason": {"type": "stop"}, "output_token_logprobs": logprobs}
        return {"text": text, "meta_info": info}

    async def record(prediction: str) -> tuple[str, bool]:
        reply, done = await execute(prediction)
        chats[-1].messages.extend([] if done else [{"role": "tool", "content": reply.strip()}])
        return reply, done

    async def search(_: str) -> str:
        return FACTS["quote"]

    example.post = generate
    example.execute_predictions = record
    example.search = search
    (work / "slime.jsonl").write_text((json.dumps({"text": [QUESTION]}) + "\n") * len(episodes))
    data = Dataset(str(work / "slime.jsonl"), tokenizer, None, None, apply_chat_template=True)
    args = _SlimeFlags(
        hf_checkpoint=policy,
        custom_generate_function_path=f"{file.name}.generate",
        custom_rm_path="cluster.integrations.slime.reward_func",
        rollout_max_context_len=4096,
        rollout_num_engines=1,
        rollout_top_p=1.0,
        sglang_server_concurrency=1,
    )

    async def run(sample: Any) -> float:
        chats.append(Chat([QUESTION]))
        return float((await generate_and_rm(args, sample, {})).reward)

    return chats, [asyncio.run(run(sample)) for sample in data.samples]


class _SlimeFlags(SimpleNamespace):
    """slime's arguments, whose parser needs Megatron. Those that are not given are None."""

    def __getattr__(self, name: str) -> None:
        return None
