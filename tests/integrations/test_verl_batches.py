"""The rewards of `verl_turns` reach the older trainer, even if its batch only hands out copies."""

import copy
from collections import UserDict
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from cluster.integrations.verl_batches import score_in_place
from cluster.integrations.verl_step import StepRewards


class Copies(UserDict):
    """Stores only what is assigned to it, like the batch class that verl has announced."""

    def __getitem__(self, key):
        return copy.deepcopy(super().__getitem__(key))


class LockedTensors(dict):
    """Takes only edits of its tensors, like a TensorDict in shared memory."""

    is_locked = True

    def __setitem__(self, key, value):
        assert not isinstance(value, torch.Tensor)
        super().__setitem__(key, value)


class Batch:
    def __init__(self, mapping, tensors, columns, meta_info):
        self.batch = mapping(tensors)
        self.non_tensor_batch = mapping(columns)
        self.meta_info = mapping(meta_info)

    def __len__(self):
        return len(next(iter(self.non_tensor_batch.values())))

    def __getitem__(self, i):
        return SimpleNamespace(
            batch={name: values[i] for name, values in self.batch.items()},
            non_tensor_batch={name: values[i] for name, values in self.non_tensor_batch.items()},
        )


@pytest.mark.parametrize("mapping", [dict, Copies, LockedTensors])
def test_the_batch_has_the_totals_and_the_keys(mapping):
    """The responses have 2, 3 and 0 tokens. The last row pads the batch, and is not scored."""
    tensors = {
        "prompts": torch.ones(4, 1, dtype=torch.long),
        "responses": torch.ones(4, 3, dtype=torch.long),
        "attention_mask": torch.tensor([[1, 1, 1, 0], [1, 1, 1, 1], [1, 0, 0, 0], [1, 1, 1, 0]]),
        "rm_scores": torch.tensor([[0, 1, 0], [0.5, 0, 0], [0, 0, 0], [0, 1, 0]]),
    }
    columns = {"__num_turns__": np.full(4, 2), "acc": np.array([1, 0, 0, 1])}
    outputs = Batch(mapping, tensors, columns, {"reward_extra_keys": ["acc"]})
    prompts = Batch(mapping, {}, {"uid": np.array(list("aaba"))}, {})

    def score(rollouts):
        shares = [0.25, 2.0, -1.0]
        totals = [each.reward + share for each, share in zip(rollouts, shares, strict=True)]
        return StepRewards(totals, [{"reward_cluster": share} for share in shares], {})

    score_in_place(prompts, outputs, 3, score)
    assert outputs.batch["rm_scores"].tolist() == [[0, 1.25, 0], [0.5, 0, 2], [0, 0, -1], [0, 1, 0]]
    assert outputs.non_tensor_batch["reward_cluster"][:3].tolist() == [0.25, 2.0, -1.0]
    assert outputs.meta_info["reward_extra_keys"] == ["acc", "reward_cluster"]
    if mapping is not Copies:
        assert outputs.batch["rm_scores"] is tensors["rm_scores"], "a user may hold this tensor"
