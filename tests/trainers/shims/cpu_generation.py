"""Batched sampling with plain Transformers, which replaces vLLM in both trainers."""

import asyncio
import time
from pathlib import Path

import torch
from torch.nn.utils.rnn import pad_sequence
from transformers import AutoModelForCausalLM, AutoTokenizer

BATCH_WINDOW_S = 0.2


class Generator:
    """Samples from the policy in `path`. It waits at the gates beside it; see `Run.paused`."""

    def __init__(self, path, seed):
        self.model = AutoModelForCausalLM.from_pretrained(path, dtype=torch.float32).eval()
        tokenizer = AutoTokenizer.from_pretrained(path)
        self.eos = tokenizer.eos_token_id
        # verl's dumps drop special tokens, so a response with one could not be checked.
        self.banned = [i for i in tokenizer.added_tokens_decoder if i != self.eos]
        self.calls = torch.tensor([i for t, i in tokenizer.vocab.items() if "<tool_call>" in t])
        self.random = torch.Generator().manual_seed(seed)
        self.gates = Path(path).parent / "gates"
        self.version = None
        self.batches = {}

    @torch.no_grad()
    def load(self, name, weight):
        self.model.get_parameter(name).copy_(weight)

    async def sample(self, prompt, limit, temperature):
        """Return the new ids, which end in the EOS or at `limit`, and their log-probabilities."""
        if (key := (limit, temperature)) not in self.batches:
            self.batches[key] = [], asyncio.create_task(self._run_batch(key))
        prompts, batch = self.batches[key]
        index = len(prompts)
        prompts.append(torch.tensor(prompt))
        return (await batch)[index]

    async def _run_batch(self, key):
        await asyncio.sleep(BATCH_WINDOW_S)
        for gate in ("start", self.version):
            await asyncio.to_thread(wait_at_gate, self.gates / str(gate))
        return self._generate(self.batches.pop(key)[0], *key)

    @torch.no_grad()
    def _generate(self, prompts, limit, temperature):
        ids = pad_sequence(prompts, batch_first=True, padding_value=-1, padding_side="left")
        mask = (ids >= 0).long()
        cache = None
        results = [([], []) for _ in prompts]
        for _ in range(limit):
            positions = (mask.cumsum(1) - 1)[:, -ids.shape[1] :]
            out = self.model(ids.clamp(min=0), mask, positions, cache, use_cache=True)
            scores = (out.logits[:, -1] / (temperature or 1)).log_softmax(-1)
            scores[:, self.banned] = -torch.inf
            has_called = torch.isin(ids[:, -1], self.calls)
            if temperature:
                ids = torch.multinomial(scores.exp(), 1, generator=self.random)
            else:
                ids = scores.argmax(-1, keepdim=True)
            ids[has_called] = self.eos  # as a policy that was trained on tools would
            for (tokens, log_probs), [token], row in zip(
                results, ids.tolist(), scores, strict=True
            ):
                if self.eos not in tokens:
                    tokens.append(token)
                    log_probs.append(float(row[token]))
            if all(self.eos in tokens for tokens, _ in results):
                break
            mask = torch.cat([mask, torch.ones_like(ids)], 1)
            cache = out.past_key_values
        return results


def wait_at_gate(gate):
    while gate.exists():
        gate.with_suffix(".reached").touch()
        time.sleep(0.1)
