"""How far rounding may move a result."""

import torch

MAX_RELATIVE_ERROR = {
    torch.float32: 2.0**-14,
    torch.float16: 2.0**-5,
    torch.bfloat16: 2.0**-3,
    torch.float8_e4m3fn: 2.0**-2,
}
"""By dtype, the largest error of a hidden state that a self-check accepts, as a fraction of that
state's norm. For a reward, the limit is this fraction of the hidden state's norm times the norm of
the head's weights."""
