"""The other trainers' hooks, each called by a copy of how its framework calls it.

The tests install none of them; the code below repeats, name by name, what each file that the
hook's docstring names does. Every one is asked for two answers, and for one that is too long.
"""

import asyncio
import importlib
import inspect
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace

import pytest
import torch

from cluster.errors import InvalidInput, TooLong
from cluster.integrations import ms_swift, nemo_rl, openrlhf, service, skyrl, verifiers
from cluster.integrations.service import chat, whole_chat
from cluster.types import Message

QUESTION = "What is 2 + 2?"
PROMPT = [Message(role="user", content=QUESTION)]
LONG = "word " * 10_000
ANSWERS = ("4", "5", LONG)
FAILED = -3.0


@pytest.fixture
def rewards(url, reward):
    """Of ANSWERS."""
    return [reward((PROMPT, "4")), reward((PROMPT, "5")), FAILED]


def said(answer):
    return {"role": "assistant", "content": answer}


class TestVerl:
    """`pkg://` loading, the reward loop's and the batch manager's calls."""

    @staticmethod
    def loaded(name, **reward_kwargs):
        """As verl's `get_custom_reward_fn`: its wrapper is a partial of one of two functions."""
        raw = getattr(importlib.import_module("cluster.integrations.verl"), name)

        def call(raw_fn, extra, **kwargs):
            return raw_fn(**{**kwargs, **extra})

        async def call_async(raw_fn, extra, **kwargs):
            return await raw_fn(**{**kwargs, **extra})

        chosen = call_async if inspect.iscoroutinefunction(raw) else call
        return partial(chosen, raw, reward_kwargs)

    @staticmethod
    def sample(response, **prompt):
        """As the reward managers' `run_single` names it."""
        info = prompt | {"num_turns": None, "rollout_reward_scores": {}}
        named = {"data_source": "openai/gsm8k", "ground_truth": "4", "extra_info": info}
        return named | {"solution_str": response}

    async def test_concurrent_samples_get_their_rewards(self, url, rewards, monkeypatch):
        score = self.loaded("compute_score", failed=FAILED)
        assert inspect.iscoroutinefunction(score)
        calls = [score(**self.sample(answer, question=QUESTION)) for answer in ANSWERS]
        assert await asyncio.gather(*calls) == [{"score": reward} for reward in rewards]
        monkeypatch.delenv("REWARD_CLUSTER_URL")
        router = {"reward_router_address": url.removeprefix("http://")}
        found = await score(
            **self.sample("4", prompt=PROMPT), **router, reward_model_tokenizer=None
        )
        assert found == {"score": rewards[0]}

    def test_the_remote_manager_gets_a_function_that_is_not_awaited(self, rewards):
        score = self.loaded("compute_score_sync")
        assert not inspect.iscoroutinefunction(score)
        assert score(**self.sample("4", question=QUESTION)) == {"score": rewards[0]}

    def test_a_batch_is_one_call(self, scorer, rewards):
        columns = {"data_sources": ["a"] * 3, "solution_strs": ANSWERS, "ground_truths": ["4"] * 3}
        infos = [{"problem": prompt} for prompt in (QUESTION, PROMPT, PROMPT)]
        score = self.loaded("compute_score_batch", prompt_key="problem", failed=FAILED)
        assert score(**columns, extra_infos=infos) == [{"score": reward} for reward in rewards]
        assert len(scorer.asked) == 1
        with pytest.raises(InvalidInput, match="prompt_key"):
            score(**columns, extra_infos=None)


class TestOpenRLHF:
    """A module with `reward_func`, in a thread, with lists of one; then tensors of one."""

    @staticmethod
    def execute(func, query, prompt=""):
        """As `SingleTurnAgentExecutor.execute` reads it, and then `SamplesGenerator`."""
        with ThreadPoolExecutor(1) as threads:
            found = threads.submit(func, [query], [prompt or query[:20]], ["label"]).result()
        logs = [value.flatten()[0].item() for value in found["extra_logs"].values()]
        return [found["rewards"].item(), found["scores"].item(), *logs]

    def test_whole_texts_are_scored_or_read_back_by_a_function(self, reward, rewards):
        templated = "<|begin_of_text|><|start_header_id|>user<|end_header_id|>\n\nHi<|eot_id|>"
        for text in (templated, "Hi"):
            found = self.execute(openrlhf.reward_func, text)
            assert found == pytest.approx([reward(text)] * 3)
        with pytest.raises(TooLong):
            self.execute(openrlhf.reward_func, LONG)
        func = openrlhf.reward_func_of(failed=FAILED, parse=lambda query, prompt: (PROMPT, query))
        for answer, wanted in zip(ANSWERS, rewards, strict=True):
            assert self.execute(func, answer) == pytest.approx([wanted] * 3)

    @pytest.mark.parametrize(
        ("turn", "end"),
        [
            ("<|start_header_id|>{}<|end_header_id|>\n\n", "<|eot_id|>"),  # the reward model's
            ("<|im_start|>{}\n", "<|im_end|>"),
        ],
    )
    def test_a_sample_gets_the_reward_of_its_chat_wherever_it_was_cut(self, url, reward, turn, end):
        before = [*PROMPT, said("5"), *PROMPT]
        prompt = "".join(turn.format(m["role"]) + m["content"] + end for m in before)
        prompt += turn.format("assistant")
        kept = prompt[prompt.index("2 + 2") :]
        queries = {
            "whole": f"{prompt}It is{end}",
            "at max_new_tokens": f"{prompt}It is",
            "long prompt": f"{kept}It is{end}",
            "inside a character": f"\ufffd{kept}It is",
            "decoded otherwise": f"<|begin_of_text|>{prompt}It is",
            "ended by the end of all text": f"{prompt}It is<|end_of_text|>",
        }
        found = {k: self.execute(openrlhf.reward_func, q, prompt)[0] for k, q in queries.items()}
        assert found == pytest.approx(dict.fromkeys(queries, reward((before, "It is"))))
        junk = self.execute(openrlhf.reward_func, f"{prompt}It is<|end|><|end|>{end}", prompt)
        assert junk[0] != pytest.approx(found["whole"]), "what the policy wrote is scored"


def test_ms_swift_scores_whole_chats_sync_and_async(rewards):
    def made(kind):
        """As `_prepare_rewards` of swift's GRPOTrainer: an entry of `orms`, by its signature."""
        args = SimpleNamespace(beta=0.04)
        names = inspect.signature(kind.__init__).parameters
        known = [n for n in names if n not in ("self", "args", "kwargs") and hasattr(args, n)]
        return kind(args=args, **{n: getattr(args, n) for n in known})

    columns = {"messages": [[*PROMPT, said(a)] for a in ANSWERS[:2]], "trainer_state": None}
    assert made(ms_swift.RewardCluster)(ANSWERS[:2], **columns) == rewards[:2]
    func = made(ms_swift.AsyncRewardCluster)
    assert inspect.iscoroutinefunction(func.__call__)
    assert asyncio.run(func(ANSWERS[:2], **columns)) == rewards[:2]
    with pytest.raises(InvalidInput, match="messages"):
        ms_swift.RewardCluster()(["4"])


def test_an_episode_of_skyrl_is_one_turn(rewards):
    class BaseTextEnv:
        def __init__(self):
            self.max_turns = 1

    made = skyrl.environment(BaseTextEnv)
    assert issubclass(made, BaseTextEnv)  # skyrl_gym.make asks for it
    env = made(env_config={}, extras={"reward_spec": {"ground_truth": "4"}}, failed=FAILED)
    assert env.max_turns == 1
    assert env.init(PROMPT) == (PROMPT, {})
    outputs = [env.step(answer) for answer in ANSWERS]
    assert [output["reward"] for output in outputs] == rewards
    assert all(output["done"] and output["observations"] == [] for output in outputs)


class Dumped(SimpleNamespace):
    """As a pydantic model of verifiers 0.4."""

    def model_dump(self):
        plain = dict(vars(self))
        if isinstance(plain.get("content"), list):
            plain["content"] = [part.model_dump() for part in plain["content"]]
        return plain


class TestVerifiers:
    """A rubric passes what the signature names, or all; plural names mean a group."""

    @staticmethod
    def is_group(func):
        """As `Rubric._is_group_func`."""
        plural = {"states", "prompts", "completions", "answers", "tasks", "infos"}
        return bool(set(inspect.signature(func).parameters) & plural)

    async def test_a_rollout_and_a_group_get_the_services_rewards(self, scorer, rewards):
        completions = [[said(answer)] for answer in ANSWERS]
        func = verifiers.reward_func(failed=FAILED)
        assert not self.is_group(func)
        state = {"answer": "4", "state": {}, "info": {}, "task": None}
        assert await func(prompt=PROMPT, completion=completions[0], **state) == rewards[0]
        group = verifiers.group_reward_func(failed=FAILED)
        assert self.is_group(group)
        scorer.asked.clear()
        found = await group(prompts=[PROMPT] * 3, completions=completions, states=[{}] * 3)
        assert found == rewards
        assert len(scorer.asked) == 1
        assert func.__name__ == "reward_cluster"  # the metric's name

    async def test_messages_of_a_trace_are_objects(self, rewards, reward):
        message = partial(SimpleNamespace, tool_calls=None)
        chat = [message(role="user", content=QUESTION), message(role="assistant", content="4")]
        assert await verifiers.trace_reward(SimpleNamespace(messages=chat)) == rewards[0]
        part = Dumped(type="text", text=QUESTION)
        thought = Dumped(role="assistant", content=None, reasoning_content="Hm.", tool_calls=None)
        trace = SimpleNamespace(messages=[Dumped(role="user", content=[part]), thought])
        wanted = reward([*PROMPT, said("") | {"reasoning_content": "Hm."}])
        assert await verifiers.trace_reward(trace) == wanted

    def test_calls_of_a_trace_get_the_form_that_templates_read(self):
        function = {"name": "add", "arguments": '{"a": 2}'}
        calls = [{"id": "1", "type": "function", "namespace": None, **function}]
        [found] = service.messages([Dumped(role="assistant", content=None, tool_calls=calls)])
        assert found["tool_calls"] == [{"id": "1", "type": "function", "function": function}]
        assert service.messages([found]) == [found]


class TestNemoRL:
    def test_a_step_ends_every_episode_with_the_services_rewards(self, rewards):
        env = nemo_rl.RewardModel({"failed": FAILED})
        user = {"role": "user", "content": QUESTION, "token_ids": torch.tensor([1, 2])}
        logs = [[user, said(answer)] for answer in ANSWERS]
        observations, metadata, stops, found, done, answers = env.step(logs, [{"n": 0}, {}, None])
        assert torch.equal(found, torch.tensor(rewards, dtype=torch.float32))
        assert done.dtype == torch.bool
        assert done.all()
        assert [o["role"] for o in observations] == ["environment"] * 3
        assert metadata == [{"n": 0}, {}, None]
        assert stops == [None] * 3
        assert answers == [*ANSWERS]
        _, metrics = env.global_post_process_and_metrics({"rewards": found})
        assert metrics["reward_cluster/max"] == pytest.approx(max(rewards))
        assert callable(nemo_rl.RewardClusterEnvironment.options), "as the trainer makes it"

    @pytest.mark.parametrize("system", [[], [{"role": "system", "content": "Be terse."}]])
    def test_a_prompt_that_its_data_processor_templated_is_read_back(self, url, reward, system):
        text = "<|im_start|>user\nWhat is 2 + 2?<|im_end|>\n<|im_start|>assistant\n<think>\n"
        log = [*system, {"role": "user", "content": text}, said("Hm.\n</think>\n\n4")]
        found = nemo_rl.RewardModel().step([log], [None])
        thought = "<think>\nHm.\n</think>\n\n4"
        assert found.rewards.tolist() == [pytest.approx(reward(([*system, *PROMPT], thought)))]
        log[-2] = {"role": "user", "content": "<|unknown|>Hi<|end|>"}
        with pytest.raises(InvalidInput, match="cannot be read back into messages"):
            nemo_rl.RewardModel().step([log], [None])


def test_an_answer_in_parts_is_scored_as_its_text(reward):
    answer = said([{"type": "text", "text": "there"}])
    for made in (chat(PROMPT, [answer]), whole_chat([*PROMPT, answer])):
        assert reward(made) == reward((PROMPT, "there"))
