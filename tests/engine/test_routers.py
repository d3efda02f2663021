"""The probe of batch invariance runs the matmul that a router of experts really runs."""

import pytest
import torch
import transformers
from support.architectures import SMALL
from torch.overrides import TorchFunctionMode

from cluster.engine.invariance.experts import list_routers
from cluster.engine.invariance.probing import select_agreeing_sizes

EXPERTS = {"num_local_experts": 4, "n_routed_experts": 4, "num_experts_per_tok": 2}
SIZES = (16, 32)


class DependOnRowCount(TorchFunctionMode):
    """Gives the matmuls that `is_affected` selects another result at 16 rows."""

    def __init__(self, is_affected):
        super().__init__()
        self.is_affected = is_affected

    def __torch_function__(self, func, types, args=(), kwargs=None):
        out = func(*args, **(kwargs or {}))
        is_linear = func is torch.nn.functional.linear
        return 2 * out if is_linear and len(out) == 16 and self.is_affected(*args) else out


@pytest.mark.parametrize(
    ("family", "is_affected"),
    [
        ("Glm4Moe", lambda x, *_: x.dtype is torch.float32),
        ("GptOss", lambda x, weight, bias=None: bias is not None),
        ("MiniMaxM2", lambda *_: True),
    ],
    ids=["in float32", "with a bias", "with a second argument"],
)
def test_a_size_is_dropped_if_the_routers_matmul_differs_there(family, is_affected):
    fields = SMALL | EXPERTS | {"vocab_size": 64, "head_dim": 16, "moe_intermediate_size": 32}
    config = getattr(transformers, f"{family}Config")(**fields)
    module = transformers.AutoModel.from_config(config).to(torch.bfloat16)
    routers = list_routers(module)
    for router in routers:  # With one term in each sum, this CPU's rounding does not matter.
        torch.nn.init.eye_(router.weight)

    with DependOnRowCount(is_affected):
        assert select_agreeing_sizes(module, SIZES, routers) == (32,)
