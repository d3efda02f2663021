"""One rollout, passed to each hook in the form in which its trainer passes it."""

import asyncio
import copy
from functools import cache, cached_property, partial
from types import SimpleNamespace

import torch
from support.public_templates import answer
from support.rollouts import ASKED, CALL, RESULT, TOOLS, WEATHER, generate, make_tokenizer, render
from trl.chat_template_utils import add_response_schema, parse_response

from cluster import ChatWithTools
from cluster.errors import InvalidInput
from cluster.integrations import ms_swift, nemo_rl, openrlhf, skyrl, slime, trl, verifiers, verl

FAILED = -30.0
THOUGHT = "<|channel>thought\n"


class Rollout:
    """A response in every form that trainers have. It also stands in for TRL's trainer.

    Attributes:
        trainer: The rollout that stands in for the trainer. Sharing one saves learning a template.
        asked: The prompt's messages.
        earlier: The rollout's messages before its last turn.
        pieces: Their texts, of the policy and of the environment in turn.
        seen: The prompt with `earlier`, which a trainer without a tool loop would have.
        written: The last turn, as the policy wrote it.
        text: The same without special tokens.
    """

    def __init__(self, name, is_cut):
        self.name = name
        self.trainer = self
        self.processing_class = self.tokenizer = make_tokenizer(name)
        self.chat_template_kwargs = {"enable_thinking": True}
        self.asked = [ASKED]
        self.earlier = []
        self.pieces = []
        self.opened_channel = ""
        self.reasons = generate(name, "reasoning") is not None
        self.prompt, response, _ = generate(name, "reasoning" if self.reasons else "plain")
        self.seen = self.prompt
        self.write(response[: response.index(" times.")] if is_cut else response)

    def write(self, response):
        self.written = response
        self.ids = self.tokenizer.encode(response)
        self.text = self.tokenizer.decode(self.ids, skip_special_tokens=True)

    def follow_a_tool(self):
        """Put a call and its result before the response. Return None if the template has none."""
        called = generate(self.name, "tool call")
        history = ChatWithTools([WEATHER, CALL, RESULT], TOOLS)
        options = {"add_generation_prompt": True, **self.chat_template_kwargs}
        whole = render(self.tokenizer, history, **options)
        if called is None or whole is None:
            return None
        stop = self.tokenizer.decode(self.tokenizer.encode(called.response)[-1:])
        rest = whole.rpartition("Naples")[2]
        reply = rest.partition(stop if stop in rest else "<|im_end|>")[2]  # OLMo 3 has two stops.
        self.seen = whole
        self.asked = [WEATHER]
        self.earlier = [CALL, RESULT]
        self.prompt = called.prompt
        self.pieces = [called.response, reply]
        if self.reasons and reply.endswith(THOUGHT):  # Gemma 4 opens it only after a tool.
            self.opened_channel = THOUGHT
            self.write(self.written.removeprefix(THOUGHT))
        return self

    @property
    def prompt_ids(self):
        return self.tokenizer.encode(self.prompt)

    @property
    def piece_ids(self):
        return [*map(self.tokenizer.encode, self.pieces), self.ids]

    @property
    def all_ids(self):
        return [id_ for piece in self.piece_ids for id_ in piece]

    @cached_property
    def manager(self):
        return verl.RewardManager({"reward": {"reward_kwargs": {"failed": FAILED}}}, self.tokenizer)

    def log_metric(self, name, value):
        pass


@cache
def load_trl_parser(name):
    """Return the tokenizer with TRL's parser for its template, or None if TRL has none."""
    tokenizer = copy.copy(make_tokenizer(name))
    try:
        add_response_schema(tokenizer)
    except ValueError:
        return None
    return tokenizer


def parse_as_trl(one):
    parser = load_trl_parser(one.name)
    if parser is None:
        return answer(one.text)
    return parse_response(parser, one.ids, one.tokenizer.encode(one.seen))


def by_trl(one, hook=None, completion=None, prompt=None):
    hook = hook or trl.reward_func(failed=FAILED)
    prompt = prompt or [*one.asked, *one.earlier]
    completion = completion or [answer(one.text)]
    rewards = hook(
        [prompt], [completion], completion_ids=[one.ids], log_metric=one.trainer.log_metric
    )
    return (asyncio.run(rewards) if asyncio.iscoroutine(rewards) else rewards)[0]


def by_trl_parsed(one):
    """GRPOTrainer runs tools only if it can parse the completions."""
    if load_trl_parser(one.name) is None:
        return by_trl(one)
    completion = [*one.earlier, parse_as_trl(one)]
    hook = trl.reward_func(failed=FAILED)
    [reward] = hook(
        [one.asked], [completion], completion_ids=[one.all_ids], log_metric=one.trainer.log_metric
    )
    return reward


def by_async_grpo(one, hook=None, parses=True):
    """AsyncGRPOTrainer parses a completion if it can, and passes no trace of its tokenizer."""
    hook = hook or trl.reward_func(failed=FAILED)
    message = parse_as_trl(one) if parses else answer(one.text)
    if load_trl_parser(one.name) is None:
        prompt, completion, ids = [*one.asked, *one.earlier], [message], one.ids
    else:
        generated = [id_ for piece in one.piece_ids[::2] for id_ in piece]
        prompt, completion, ids = one.asked, [*one.earlier, message], generated
    return hook(prompts=[prompt], completions=[completion], completion_ids=[ids])[0]


def by_online_dpo(one, hook=None):
    """OnlineDPOTrainer pads the ids, and passes no trace of its tokenizer."""
    hook = hook or trl.reward_func(failed=FAILED)
    padding = [one.tokenizer.pad_token_id] * 2 if one.tokenizer.pad_token else []
    prompt = [*one.asked, *one.earlier]

    def _calculate_rewards_from_functions(self):
        return hook([prompt], [[answer(one.text)]], completion_ids=[one.ids + padding])[0]

    return _calculate_rewards_from_functions(OnlineTrainer(one.tokenizer))


class OnlineTrainer:
    def __init__(self, processing_class):
        self.processing_class = processing_class


def bind_variables(one):
    """Return TRL's hook for a trainer that does not pass its `chat_template_kwargs`."""
    return partial(trl.reward_func(failed=FAILED), chat_template_kwargs=one.chat_template_kwargs)


def by_verl_manager(one):
    batch = {"prompts": torch.tensor(one.prompt_ids), "responses": torch.tensor(one.all_ids)}
    row = {
        "raw_prompt": one.asked,
        "prompt_len": len(batch["prompts"]),
        "response_len": len(batch["responses"]),
        "__num_turns__": 2 + len(one.pieces),
    }
    item = SimpleNamespace(batch=batch, non_tensor_batch=row)
    return asyncio.run(one.trainer.manager.run_single([item]))["reward_score"]


def by_verl_function(one):
    extra_info = {"prompt": [*one.asked, *one.earlier]}
    options = {"failed": FAILED, "chat_template_kwargs": one.chat_template_kwargs}
    return verl.compute_score_sync("", one.text, None, extra_info, **options)["score"]


def by_openrlhf(one):
    hook = openrlhf.reward_func_of(failed=FAILED)
    return hook([one.seen + one.written], [one.seen], [None])["rewards"].item()


def by_slime(one, prompt=None, skips=False):
    mask = [1 - i % 2 for i, piece in enumerate(one.piece_ids) for _ in piece]
    sample = SimpleNamespace(
        prompt=prompt or one.prompt,
        response=one.tokenizer.decode(one.all_ids, skip_special_tokens=skips),
        tokens=one.prompt_ids + one.all_ids,
        response_length=len(mask),
        loss_mask=mask if one.pieces else None,
        label=None,
        metadata={},
    )
    args = SimpleNamespace(rollout_skip_special_tokens=skips)
    return asyncio.run(slime.reward_func_of(failed=FAILED)(args, sample))


def by_nemo_rl(one):
    log = [ASKED | {"content": one.seen}, answer(one.text, token_ids=torch.tensor(one.ids))]
    return nemo_rl.RewardModel({"failed": FAILED}).step([log], [{}]).rewards.item()


def by_swift(one):
    """ms-swift's `decode_generate_ids` adds the template's prefill, and drops only the stop."""
    before, said, _ = one.written.partition("36.")
    body = before + said if one.reasons else one.text
    text = "<think>" * one.seen.rstrip().endswith("<think>") + one.opened_channel + body
    hook = type("Hook", (ms_swift.RewardCluster,), {"failed": FAILED})()
    return hook([text], messages=[[*one.asked, *one.earlier, answer(text)]])[0]


def by_skyrl(one):
    settings = {"failed": FAILED, "chat_template_kwargs": one.chat_template_kwargs}
    environment = skyrl.environment(object)(settings)
    environment.init([*one.asked, *one.earlier])
    return environment.step(one.text)["reward"]


def by_verifiers(one):
    """In training, a trace has token ids. The inference server has no reasoning parser."""
    messages = [*one.asked, *one.earlier, answer(one.text)]
    seen = one.tokenizer.encode(one.seen)
    nodes = [SimpleNamespace(message=each, token_ids=[], mask=[]) for each in messages]
    nodes[0].token_ids = seen[:-2]
    nodes[-1].token_ids = seen[-2:] + one.ids
    nodes[-1].mask = [False] * 2 + [True] * len(one.ids)
    trace = SimpleNamespace(messages=messages, branches=[SimpleNamespace(nodes=nodes)])
    try:
        return asyncio.run(verifiers.trace_reward(trace))
    except InvalidInput as error:  # This hook has no substitute.
        if not error.sample_fault:
            raise
        return FAILED
