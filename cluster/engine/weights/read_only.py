"""Write protection for tensors that are shared with code that we do not control.

Inside `read_only`, an operation that would change a protected tensor raises before it runs, so
another thread that computes with the tensor never sees a changed value.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode


class ReadOnlyError(Exception):
    """An operation tried to change a protected tensor, whose name is the message."""


@contextmanager
def read_only(named_tensors: Iterable[tuple[str, Tensor]]) -> Iterator[None]:
    """Raise ReadOnlyError if this thread writes to one of the tensors or replaces its `data`."""
    tensors = dict(named_tensors)
    with _RejectNewData(tensors), _RejectWrites(tensors):
        yield


class _RejectNewData(TorchFunctionMode):
    """Rejects `tensor.data = other`, which does not reach the dispatcher."""

    def __init__(self, tensors: dict[str, Tensor]) -> None:
        super().__init__()
        self._names = {id(tensor): name for name, tensor in tensors.items()}

    def __torch_function__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        descriptor: Any = Tensor.data
        if func == descriptor.__set__ and id(args[0]) in self._names:
            old, new = args
            if old.dtype != new.dtype or old.device != new.device or not old.is_set_to(new):
                raise ReadOnlyError(self._names[id(old)])
        return func(*args, **(kwargs or {}))


class _RejectWrites(TorchDispatchMode):
    """Rejects in-place and `out=` operations on the tensors' memory, through any view."""

    def __init__(self, tensors: dict[str, Tensor]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._names = {_find_address(tensor): name for name, tensor in tensors.items()}
        self._names.pop(0, None)  # Empty and meta tensors have no memory.

    def __torch_dispatch__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        for i, argument in enumerate(func._schema.arguments):
            if argument.alias_info is not None and argument.alias_info.is_write:
                value = args[i] if i < len(args) else kwargs.get(argument.name)
                for each in value if isinstance(value, list | tuple) else [value]:
                    if isinstance(each, Tensor) and (name := self._names.get(_find_address(each))):
                        raise ReadOnlyError(name)
        return func(*args, **kwargs)


def _find_address(tensor: Tensor) -> int:
    return tensor.untyped_storage().data_ptr()
