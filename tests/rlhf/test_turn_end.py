"""A response ends with its turn and no earlier, with each chat template that TRL ships."""

from contextlib import suppress
from pathlib import Path

import pytest
import torch
from support.judge_server import judge_server, said
from support.public_templates import answer, call, sources, user, with_template
from transformers import AutoTokenizer, LlamaConfig, LlamaForCausalLM

from cluster.checkpoint import locate
from cluster.rlhf.config import GenerationConfig, Sampling
from cluster.rlhf.iterative.chat_format import ChatFormat
from cluster.rlhf.iterative.generation import generator
from cluster.rlhf.policy import Policy
from cluster.rlhf.sanity import warn_about_turn_end

BASE_EOS = "<|end_of_text|>"
ENDS = {
    "llama3": {"<|eot_id|>"},
    "llama3_1_v2": {"<|eot_id|>"},  # It always adds the next turn's header.
    "inkling": {"<|content_model_end_sampling|>"},
    "gptoss": {"<|return|>"},
    "cohere2": {"<|END_OF_TURN_TOKEN|>"},
    "glm4moe": {"<|user|>"},
    "phi3": {"<|end|>"},
    "olmo3_instruct": {"<|im_end|>", BASE_EOS},
}
VISION_ONLY = {"idefics2", "idefics3", "smolvlm", "llava_next"}
TEMPLATES = [
    pytest.param(name, marks=() if name in ENDS else pytest.mark.slow)
    for name in sources()
    if name not in VISION_ONLY
]
PROMPT = [user("Hi")]
REASONING = dict.fromkeys(("reasoning_content", "thinking"), "ONE")
SAMPLING = Sampling(n=1, max_new_tokens=400)


def make_policy(template):
    """Return a policy that has its base model's EOS, and writes the ids in `policy.script`."""
    base = AutoTokenizer.from_pretrained(locate("tiny"), eos_token=BASE_EOS)
    tokenizer = with_template(base, template)
    # Some tokenizers list every control token in their config, and others only the EOS.
    tokenizer.add_special_tokens({"extra_special_tokens": ["<|end_message|>"]})
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 1}
    ids = {"vocab_size": len(tokenizer), "eos_token_id": tokenizer.eos_token_id}
    policy = Policy(LlamaForCausalLM(LlamaConfig(num_hidden_layers=0, **sizes, **ids)), tokenizer)

    def follow_script(_module, _inputs, logits):
        forced = torch.full_like(logits, -1e9)
        forced[..., next(policy.script)] = 0
        return forced

    policy.module.lm_head.register_forward_hook(follow_script)
    return policy


def list_scripts(tokenizer, name):
    """Yield what a policy writes if it imitates the template, and then goes on with `LEAK`."""

    def write(*chat):
        text = tokenizer.apply_chat_template([*PROMPT, *chat], tokenize=False)
        return text[min(text.index(word) for word in ("ONE", "TWO") if word in text) :]

    calls = [*call({"x": "ONE"})["tool_calls"], *call({"x": "TWO"})["tool_calls"]]
    turns = [answer("TWO", **REASONING), answer("ONE", tool_calls=calls)]
    if name != "gptoss":  # Its history ends a turn with the token that also follows reasoning.
        yield write(answer("TWO"), user("LEAK"))
    for turn in turns:
        with suppress(Exception):  # The template may reject the calls, or leave them out.
            script = write(turn)
            has_end = not name.startswith("glm") and turn is turns[0]
            yield script + ("LEAK" if has_end else "")


@pytest.mark.thorough
@pytest.mark.parametrize("name", TEMPLATES)
def test_a_response_holds_its_whole_turn_and_nothing_after_it(name, tmp_path):
    def serve(asked):
        if "logit_bias" in asked:
            return said("", finish_reason="stop")
        stops = {tokenizer.eos_token_id, *asked["stop_token_ids"]}
        end = next(i for i, id_ in enumerate(ids) if id_ in stops)
        text = tokenizer.decode(ids[:end], skip_special_tokens=asked["skip_special_tokens"])
        return said(text, finish_reason="stop")

    policy = make_policy(sources()[name])
    tokenizer = policy.tokenizer
    policy.module.config.save_pretrained(tmp_path)
    scripts = list(list_scripts(tokenizer, name))
    assert any("LEAK" in script for script in scripts)

    with judge_server() as server:
        server.replies = [serve]
        source = generator(GenerationConfig(url=server.url), "cpu", None, Path("log"))
        source.use("policy")
        source.chat_format = ChatFormat.of(str(tmp_path), policy)

        for script in scripts:
            ids = tokenizer.encode(script + BASE_EOS, add_special_tokens=False)
            policy.script = iter(ids)
            [[here]], [[served]] = (one.sample([PROMPT], SAMPLING, 0) for one in (policy, source))

            assert here.finished
            assert here.text == served.text
            assert "LEAK" not in here.text
            whole = script.partition(BASE_EOS)[0]
            assert [here.text.count(w) for w in ("ONE", "TWO")] == [
                whole.count(w) for w in ("ONE", "TWO")
            ], script

    if name in ENDS:
        assert set(tokenizer.convert_ids_to_tokens(list(policy.turn.end))) == ENDS[name]


def test_a_template_that_ends_turns_with_plain_text_gets_a_warning():
    messages = []
    plain = "{% for m in messages %}{{ m.role }}: {{ m.content }}\n{% endfor %}"
    for template in (sources()["llama3"], plain):
        warn_about_turn_end(make_policy(template).turn, messages.append)
    assert len(messages) == 1


def test_a_special_token_ends_a_response_if_it_is_all_that_closes_a_turn():
    template = (
        "{% for m in messages %}{{ m.role }}: {{ m.content }}<|end_message|>"
        "{% for c in m.tool_calls or [] %}{{ c.function | tojson }}<|end_message|>{% endfor %}"
        "{% endfor %}{% if add_generation_prompt %}assistant: {% endif %}"
    )
    policy = make_policy(template)
    ids = policy.tokenizer.encode(f"ONE<|end_message|>LEAK{BASE_EOS}", add_special_tokens=False)
    policy.script = iter(ids)
    [[sample]] = policy.sample([PROMPT], SAMPLING, 0)
    assert sample.text == "ONE"


def test_a_template_that_writes_nothing_after_a_response_trains_on_its_end_token():
    policy = make_policy(sources()["glm4_7"])  # Its generation prompt ends with <think>.
    example = policy.encode(PROMPT, "Hello")
    assert policy.tokenizer.decode(example.input_ids[example.prompt_len :]) == "Hello<|user|>"
