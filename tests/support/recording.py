"""A CPU emulation of CUDA graphs, following their documentation.

During capture, outputs are undefined (here NaN) and the host must not read a tensor's value. A
replay runs the same kernels on the same memory, with its current contents.
"""

from functools import partial
from unittest.mock import patch

import torch
from torch.utils._python_dispatch import TorchDispatchMode

from cluster.engine.kernels import gpu
from cluster.lab.bench.op_counter import op_name, tensors_in


class EmulatedRecorder(TorchDispatchMode):
    launched = 0

    def record(self, run):
        def defer(*arguments, original=gpu.launch):
            self._kernels.append((partial(original, *arguments), set(), []))

        self._kernels = []
        with self, patch.object(gpu, "launch", defer):
            result = run()
        return partial(self._launch, self._kernels), result

    def _launch(self, kernels):
        self.launched += 1
        for kernel, given, made in kernels:
            for out, new in zip(made, _new_tensors(kernel(), given), strict=True):
                out.copy_(new)

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        if op_name(func) in {"item", "_local_scalar_dense", "equal", "is_nonzero", "nonzero"}:
            raise RuntimeError("operation not permitted when stream is capturing")
        kernel = partial(func, *args, **(kwargs or {}))
        found = kernel()
        given = {x.untyped_storage().data_ptr() for x in tensors_in((args, kwargs))}
        made = _new_tensors(found, given)
        if made or func._schema.is_mutable:  # otherwise the result is a view
            self._kernels.append((kernel, given, made))
        for out in made:
            out.fill_(torch.nan if out.is_floating_point() else 0)
        return found


def _new_tensors(found, given):
    return [x for x in tensors_in(found) if x.untyped_storage().data_ptr() not in given]
