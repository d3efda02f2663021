"""Binds a reward function to its calling convention, once, when it is loaded."""

from __future__ import annotations

import inspect
from argparse import Namespace
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from difflib import get_close_matches
from functools import partial
from typing import Any, NamedTuple, NoReturn

from cluster.credentials import map_credentials
from cluster.data.fields import LABEL_FIELDS
from cluster.data.response import Response
from cluster.data.trainer_values import ALL_COLUMNS, COMPLETION, PROMPT, QUERY, SAMPLE, STEP, TEXT
from cluster.errors import ConfigError, IncompleteInput
from cluster.rewards.functions.conventions import (
    OURS,
    SETTINGS,
    TRL,
    Convention,
    find_convention,
)
from cluster.rewards.functions.forwarding import find_forwarded
from cluster.rewards.functions.inputs import MISSING, Inputs
from cluster.rewards.functions.loading import import_callable
from cluster.rewards.functions.members import GROUP_FIELD, score_batch, score_batch_async
from cluster.rewards.functions.outcomes import OutcomeReader, split_batch
from cluster.rewards.functions.signature import Signature, is_async
from cluster.rewards.functions.step import (
    STEP_PARAMETER,
    make_missing_step_error,
    requires_step,
    wants_step,
)

_Arguments = tuple[list[Any], dict[str, Any]]
_VERL_OBJECTS = ("reward_router_address", "reward_model_tokenizer")
_DERIVED_FROM = {
    COMPLETION: (TEXT, PROMPT),
    QUERY: (TEXT,),
    SAMPLE: (TEXT, PROMPT, "label", "metadata"),
}
"""What replaces a trainer's own value if the sample comes from another trainer."""


class BoundFunction(NamedTuple):
    """A reward function, ready to be called.

    Attributes:
        score: Returns the reward of a `Response`. It is async if the user's function is. With
            `batch`, it also takes a list of responses, and returns an `Outcome` with `members`.
        inputs: The names of the trainer's values that it needs; see `data/trainer_values.py`.
        target: The user's callable, which for a class is its instance.
    """

    score: Callable[[Any], Any]
    inputs: tuple[str, ...] = ()
    target: Any = None


def bind_function(
    call: str,
    settings: Mapping[str, Any] | None = None,
    is_grouped: bool = False,
    is_batched: bool = False,
) -> BoundFunction:
    """Load the function that `call` names, with the reward's `kwargs`, `group` and `batch`.

    Raises:
        ConfigError: It cannot be imported or created, or needs what the service cannot give.
    """
    given = map_credentials(settings or {}, lambda public, credential: public + credential)
    function, signature, convention, given = _create(call, import_callable(call), given)
    if is_grouped and not convention.is_batched:
        raise ConfigError(
            f"`group` needs a function that takes a list of responses, but {call} takes one; "
            "remove `group`, or take `completions` as in TRL"
        )
    gets_step = wants_step(function, signature, given)
    own_class = _OwnBatchBinding if is_batched else _OwnBinding
    own = own_class(call, function, signature, given, gets_step)
    usual: _OwnBinding | _TrainerBinding = own
    if convention is not OURS:
        if is_batched and not convention.is_batched:
            convention = replace(convention, is_batched=True)
        takes_several = is_grouped or is_batched
        usual = _TrainerBinding(call, signature, convention, given, takes_several, gets_step)
    # A row with such a field shows that the parameter is a column of a function in our convention.
    may_be_ours = signature.takes_any or signature.names >= {"response", "messages"}
    columns = signature.names & {*convention.markers[:1]} if may_be_ours else set()

    def select(response: Response) -> _OwnBinding | _TrainerBinding:
        row = response.fields[GROUP_FIELD][0] if is_batched else response
        return usual if columns.isdisjoint(row.fields) else own

    def score(response: Response) -> float:
        binding = select(response)
        args, kwargs = binding.build_arguments(response)
        return binding.read(function(*args, **kwargs), response)

    async def score_async(response: Response) -> float:
        binding = select(response)
        args, kwargs = binding.build_arguments(response)
        return binding.read(await function(*args, **kwargs), response)

    bound: Callable[[Any], Any]
    if is_async(function):
        bound = partial(score_batch_async, score_async) if is_batched else score_async
    else:
        bound = partial(score_batch, score) if is_batched else score
    return BoundFunction(bound, usual.inputs, function)


def _create(
    call: str, function: Any, settings: dict[str, Any]
) -> tuple[Any, Signature, Convention, dict[str, Any]]:
    """Return the reward function, which a class or a factory creates, and the unused settings."""
    signature, convention = _inspect(call, function)
    is_class = inspect.isclass(function) and any("__call__" in vars(c) for c in function.__mro__)
    if is_class or (convention is None and signature.required <= settings.keys()):
        arguments = settings
        if is_class and "args" in signature.parameters and "args" not in settings:
            arguments = {name: settings[name] for name in settings.keys() & signature.parameters}
            arguments["args"] = Namespace(**settings)  # ms-swift passes its training arguments.
        try:
            created = function(**arguments)
        except Exception as error:
            failure = "takes no response, and cannot create a reward function"
            raise ConfigError(
                f"{call} {'cannot be created' if is_class else failure}: "
                f"{type(error).__name__}: {error}. Set what it needs in the reward's `kwargs`"
            ) from None
        if callable(created):
            function = created
            settings = {}
            signature, convention = _inspect(call, function)
    if convention is None:
        raise ConfigError(
            f"{call} would not receive the response, because its parameters are "
            f"({', '.join(signature.parameters)}); name one `response`, `solution_str` (verl) or "
            "`completions` (TRL). If it returns a reward function, set its arguments in `kwargs`"
        )
    if SETTINGS not in convention.positional:
        for name in (name for name in settings if not signature.takes(name)):
            raise ConfigError(f"{call} has no parameter {name!r}; remove it from `kwargs`")
    for name in signature.positional[len(convention.positional) :]:
        if signature.parameters[name].kind is inspect.Parameter.POSITIONAL_ONLY:
            raise ConfigError(f"{call} must accept its parameter {name!r} by keyword")
    return function, signature, convention, settings


def _inspect(call: str, function: Any) -> tuple[Signature, Convention | None]:
    signature = Signature(function)
    convention = find_convention(function, signature)
    forwarded = find_forwarded(call, function, signature) if convention is OURS else None
    return forwarded or (signature, convention)


def _make_missing_error(call: str, name: str) -> IncompleteInput:
    if name == STEP_PARAMETER:
        return make_missing_step_error(call)
    return IncompleteInput(
        f"the row has no field {name!r}, which {call} requires; pass it in `fields`, or with "
        f"`--field {name}` on the command line"
    )


class _OwnBinding:
    """Passes the parsed response, the messages before it and the row's fields by keyword."""

    def __init__(
        self,
        call: str,
        function: Any,
        signature: Signature,
        settings: Mapping[str, Any],
        gets_step: bool,
    ) -> None:
        self._call = call
        self._gets_step = gets_step
        self._needs_step = gets_step and requires_step(function, signature)
        self._signature = signature
        self._settings = settings
        # A decorator may supply arguments, and consume others.
        self._is_decorated = hasattr(function, "__wrapped__")
        is_adapted = self._is_decorated and "response" not in signature.names
        self._wants_text = "solution_str" in signature.names and not is_adapted
        self._reader = OutcomeReader()
        self.inputs: tuple[str, ...] = ()
        if self._wants_text:
            self.inputs += (TEXT,)
        if gets_step:
            self.inputs += (STEP,)

    def build_arguments(self, response: Response) -> _Arguments:
        inputs = Inputs(response)
        signature = self._signature
        inputs.check_considered(self.inputs)
        if taken := inputs.fields.keys() & {"messages", "response"}:
            raise IncompleteInput(
                f"the field name {min(taken)!r} is reserved for an argument of reward functions; "
                "rename the field"
            )
        given = {"messages": response.messages, "response": response.text, **inputs.fields}
        given |= self._settings
        if "parsed" in signature.parameters:
            given.setdefault("parsed", inputs.parsed)
        if self._wants_text and "solution_str" not in given:
            given["solution_str"] = inputs.text
        unwanted = {name for name in given if not signature.takes(name)}
        if self._gets_step and inputs.step is not MISSING:
            given.setdefault(STEP_PARAMETER, inputs.step)
        if self._needs_step and STEP_PARAMETER not in given:
            raise make_missing_step_error(self._call)
        # Trainers send their label unasked, under both names.
        unasked = {*LABEL_FIELDS} if given.keys() >= {*LABEL_FIELDS} else set()
        if self._is_decorated:
            unwanted &= unasked
        elif missing := signature.required - given.keys():
            raise _make_missing_error(self._call, min(missing))
        unused = (unwanted - unasked) & inputs.fields.keys()
        for name in signature.parameters.keys() - given.keys():
            for similar in get_close_matches(name, unused, 1, 0.8):
                raise IncompleteInput(
                    f"the row has a field {similar!r}, but the parameter of {self._call} is named "
                    f"{name!r} and would keep its default; rename one of them"
                )
        return [], {name: value for name, value in given.items() if name not in unwanted}

    def read(self, result: Any, response: Response) -> float:
        return self._reader.read(result)


class _OwnBatchBinding(_OwnBinding):
    """Passes the same arguments for the members of a batch: a list for each that can differ."""

    def build_arguments(self, response: Response) -> _Arguments:
        built = map(super().build_arguments, response.fields[GROUP_FIELD])
        rows = [kwargs for _, kwargs in built]
        shared = set(self._settings)
        if self._gets_step:
            shared.add(STEP_PARAMETER)
        return [], {
            name: value if name in shared else [row[name] for row in rows]
            for name, value in rows[0].items()
        }

    def read(self, result: Any, response: Response) -> float:
        values = split_batch(result, len(response.fields[GROUP_FIELD]))
        return self._reader.read_members(values)


class _TrainerBinding:
    """Passes what the function's trainer would, for one response or for a group or batch."""

    def __init__(
        self,
        call: str,
        signature: Signature,
        convention: Convention,
        settings: Mapping[str, Any],
        is_grouped: bool,
        gets_step: bool,
    ) -> None:
        self._call = call
        self._signature = signature
        self._convention = convention
        self._is_grouped = is_grouped
        self._namespace = Namespace(**settings)
        self._by_position = dict(zip(signature.positional, convention.positional, strict=False))
        self._constants = {n: v for n, v in settings.items() if n in signature.parameters}
        if SETTINGS not in convention.positional:
            self._constants = dict(settings)
        self._misuse: list[str] = []
        self._add_trainer_objects()
        taken = self._by_position.keys() | self._constants.keys()
        # Only TRL and ms-swift let a column replace a parameter's default.
        columns = signature.names if convention.has_columns else signature.required
        self._by_keyword = {name: name for name in columns - taken} | {
            name: source
            for name, source in convention.keywords.items()
            if name not in taken and (name in signature.parameters or signature.reads_any)
        }
        self._gets_step = gets_step and STEP_PARAMETER not in taken
        self._takes_all = convention.has_columns and signature.reads_any
        self._as_messages = _expects_messages(signature)
        key = settings.get("reward_key") if SETTINGS in convention.positional else None
        self._reader = OutcomeReader(
            key or "score", convention.may_decline, not convention.is_batched
        )
        sources = {*self._by_position.values(), *self._by_keyword.values()} - {SETTINGS}
        sources |= {other for name in sources for other in _DERIVED_FROM.get(name, ())}
        if self._gets_step:
            sources.add(STEP)
        self.inputs: tuple[str, ...] = tuple(sorted(sources))
        if self._takes_all:
            self.inputs += (ALL_COLUMNS,)

    def build_arguments(self, response: Response) -> _Arguments:
        rows = [Inputs(member) for member in self._list_members(response)]
        for row in rows:
            row.check_considered(self.inputs)
        args = [self._collect(rows, name, source) for name, source in self._by_position.items()]
        sources = dict(self._by_keyword)
        for row in rows:
            for name in row.columns if self._takes_all else row.fields:
                if self._signature.takes(name) and name not in self._by_position:
                    sources.setdefault(name, name)
        step = self._find_step(rows, sources)
        if step is not MISSING:
            sources.pop(STEP_PARAMETER, None)
        kwargs = {name: self._collect(rows, name, source) for name, source in sources.items()}
        kwargs.setdefault(STEP_PARAMETER, step)
        return args, {n: v for n, v in kwargs.items() if v is not MISSING} | self._constants

    def read(self, result: Any, response: Response) -> float:
        if self._misuse:  # The function has caught the error.
            self._refuse(self._misuse[0])
        if not self._convention.is_batched:
            return self._reader.read(result)
        values = split_batch(result, len(self._list_members(response)))
        if not self._is_grouped:
            return self._reader.read(values[0])
        return self._reader.read_members(values)

    def _find_step(self, rows: Sequence[Inputs], sources: Mapping[str, str]) -> Any:
        """Return the one step of a batch, or `MISSING` if it has none or a column of that name."""
        if not self._gets_step:
            return MISSING
        reads_column = STEP_PARAMETER in sources
        if reads_column and any(row.get_column(STEP_PARAMETER) is not MISSING for row in rows):
            return MISSING
        return rows[0].step

    def _list_members(self, response: Response) -> Sequence[Response]:
        return response.fields[GROUP_FIELD] if self._is_grouped else [response]

    def _collect(self, rows: Sequence[Inputs], name: str, source: str) -> Any:
        """Return the argument for the parameter `name`, or `MISSING` to leave it out."""
        if source == SETTINGS:
            return self._namespace
        values = [self._look_up(row, source) for row in rows]
        if any(value is MISSING for value in values):
            signature = self._signature
            is_read = name in signature.names and signature.reads(name)
            is_required = name in signature.required or name in self._by_position
            is_standard = name in self._convention.keywords or name in self._by_position
            is_needed = is_required or source in self._convention.always_passed
            if (is_needed and is_read) or (is_required and not is_standard):
                raise _make_missing_error(self._call, source)
            if not is_required and all(value is MISSING for value in values):
                return MISSING
            values = [None if value is MISSING else value for value in values]
        return values if self._convention.is_batched else values[0]

    def _look_up(self, row: Inputs, source: str) -> Any:
        if source == TEXT:
            return row.text
        if source == COMPLETION:
            return row.get_completion(self._as_messages)
        if source == SAMPLE:
            return row.build_sample()
        if source in (PROMPT, QUERY):
            return row.prompt if source == PROMPT else row.query
        return row.get_column(source)

    def _add_trainer_objects(self) -> None:
        signature = self._signature
        constants = self._constants
        unavailable = (*self._convention.unavailable, *_VERL_OBJECTS)
        for name in (name for name in unavailable if name not in constants):
            if name in signature.names and signature.reads(name):
                self._refuse(name)
            if name in signature.required:
                if name == "reward_router_address":  # It is written for verl's own model server.
                    self._refuse(name)
                constants[name] = None
        if self._convention.unavailable and signature.reads_any:
            constants.setdefault("trainer_state", _Unavailable(self._note_misuse))
        if self._convention is TRL:
            for name in filter(signature.takes, ("log_extra", "log_metric")):
                constants.setdefault(name, lambda *_, **__: None)

    def _note_misuse(self) -> NoReturn:
        self._misuse[:] = ["trainer_state"]
        self._refuse("trainer_state")

    def _refuse(self, name: str) -> NoReturn:
        raise ConfigError(
            f"{self._call} needs `{name}`, which exists only in the process of "
            f"{self._convention.name}; leave this function in the trainer, or give the argument a "
            "fixed value, which may be null, in the reward's `kwargs`. For the training step, "
            "take a parameter `step` instead"
        )


class _Unavailable:
    """Stands for the trainer's state in `**kwargs`, which a function may pass on to a helper."""

    def __init__(self, on_use: Callable[[], NoReturn]) -> None:
        self._on_use = on_use

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        self._on_use()


def _expects_messages(signature: Signature) -> bool | None:
    """Return whether a TRL function takes completions as messages, or None if nothing shows it."""
    parameter = signature.parameters.get("completions")
    annotation = str(parameter.annotation if parameter else "").lower()
    if signature.mentions("content") or "dict" in annotation:
        return True
    return False if annotation.endswith("[str]") else None
