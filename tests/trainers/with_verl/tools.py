"""The tool of check_tools_on_kuberay.py, which verl loads."""

from verl.tools.function_tool import function_tool


@function_tool
def double(n: int) -> str:
    """Double a number.

    Args:
        n: The number.
    """
    return str(2 * n)
