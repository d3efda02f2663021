"""The size to which a trainer scaled images. Trainers do that before the saved processor runs."""

from __future__ import annotations

from cluster.checkpoint.frameworks import Framework, detect_framework, read_swift_arguments
from cluster.checkpoint.input_format import find_head_owner
from cluster.config import EngineConfig
from cluster.errors import ModelRefused

_SWIFT_MIN_TOKENS = 4
_SWIFT_MAX_TOKENS = 16384
_LLAMA_FACTORY_MAX_PIXELS = 768 * 768


def read_trained_limits(config: EngineConfig, token_side: int) -> dict[str, int]:
    """Return the settings of Qwen's processor that the trainer's files record."""
    trained = find_head_owner(config)
    if detect_framework(trained) is not Framework.SWIFT:
        return {}
    arguments = read_swift_arguments(trained)
    given = arguments.get("model_kwargs") or {}
    variables = {name.upper(): value for name, value in given.items()}

    def read_pixels(bound: str) -> int:
        n_tokens = int(variables.get(f"IMAGE_{bound}_TOKEN_NUM") or 0)
        return n_tokens * token_side**2 or int(variables.get(f"{bound}_PIXELS") or 0)

    limits = {"min_pixels": read_pixels("MIN") or _SWIFT_MIN_TOKENS * token_side**2}
    maxima = [n for n in (arguments.get("max_pixels") or 0, read_pixels("MAX")) if n > 0]
    return limits | {"max_pixels": min(maxima)} if maxima else limits


def require_known_size(config: EngineConfig, token_side: int) -> None:
    """Raise ModelRefused if neither a file nor a setting has the limit of a Qwen's training."""
    settings = {*config.image_processor, *read_trained_limits(config, token_side)}
    if settings & {"max_pixels", "size"}:
        return
    trained = find_head_owner(config)
    framework = detect_framework(trained)
    if framework is Framework.LLAMA_FACTORY:
        source = f"the run's image_max_pixels, which is {_LLAMA_FACTORY_MAX_PIXELS} by default"
    elif framework is Framework.SWIFT:
        source = (
            f"the run's variable MAX_PIXELS, or {token_side**2} times its IMAGE_MAX_TOKEN_NUM, or "
            f"{_SWIFT_MAX_TOKENS * token_side**2} if it had neither"
        )
    else:
        return
    raise ModelRefused(
        f"{framework.value} scales images down in training, and the files of {trained.model!r} do "
        "not record its limit; set `engine.image_processor: {max_pixels: N}` (--image-processor). "
        f"N is {source}"
    )
