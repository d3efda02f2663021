"""Returns the environment's own result, which the caller sends in the field `solved`."""


def outcome(response: str, solved: float) -> float:
    return float(solved)
