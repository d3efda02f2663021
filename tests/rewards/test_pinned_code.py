"""All processes of a function run the code that the first one read."""

import asyncio
import os
import py_compile

import psutil
import pytest
from support.serving import until

from cluster.config import ClusterConfig
from cluster.config.loader import parse_config
from cluster.errors import ConfigError
from cluster.rewards.components import Components, Question
from cluster.rewards.plan import RewardPlan
from cluster.rewards.validation import find_reward_problems

MAIN = """
import time, eager
{}def f(response):
    time.sleep(600 * (response == "hang"))
    from tools import lazy
    return {} + eager.X + lazy.read()
"""
LAZY = """
def read():
    from .deep.constant import X
    import tools.graders.math
    return X + tools.graders.math.X
"""


def write(folder, files):
    """Write the files with a fixed time, so that cached bytecode looks current."""
    for name, text in files.items():
        file = folder / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        os.utime(file, (1, 1))


def write_project(folder, digit, prefix=""):
    files = {"reward.py": MAIN.format(prefix, digit), "eager.py": f"X = {digit}0"}
    files |= {"tools/lazy.py": LAZY, "tools/deep/constant.py": f"X = {digit}00"}
    write(folder, files | {"tools/graders/math.py": f"X = {digit}000"})


def start(folder, name="f", **settings):
    reward = {"call": f"{folder}/reward.py:{name}", **settings}
    config = parse_config(ClusterConfig, {"rewards": {"r": reward}})
    assert not list(find_reward_problems(config))
    return Components(RewardPlan.from_config(config))


async def compute(components, *texts):
    rows = await components.compute([Question(("Q", text), {}, {"r"}) for text in texts], None)
    return [row["r"] for row in rows]


async def score(components, *texts):
    return [each.value for each in await compute(components, *texts)]


@pytest.mark.parametrize("prefix", ["", "async "])
async def test_later_processes_and_lazy_imports_ignore_an_edit(tmp_path, prefix):
    write_project(tmp_path, 1, prefix)
    components = start(tmp_path, processes=2)
    write_project(tmp_path, 2, prefix)
    assert await score(components, *"abcdef") == [1111] * 6


@pytest.mark.slow
async def test_a_process_that_follows_a_timeout_needs_no_file(tmp_path):
    write_project(tmp_path, 1)
    write(tmp_path, {"eager.py": "X = 10 #" + "large " * 200_000})
    components = start(tmp_path, timeout_s=0.5)
    assert await score(components, "a") == [1111]
    for file in tmp_path.rglob("*.py"):
        file.unlink()
    write(tmp_path, {"eager.py": "broken("})
    assert await score(components, "hang", "b") == [None, 1111]


async def test_a_new_deployment_ignores_cached_bytecode(tmp_path):
    write_project(tmp_path, 1)
    for file in tmp_path.rglob("*.py"):
        py_compile.compile(file)
    write_project(tmp_path, 2)
    assert await score(start(tmp_path), "a") == [2222]


async def test_the_digest_follows_only_the_code(tmp_path):
    digests = []
    for i, files in enumerate([{}, {"train.py": ""}, {"tools/deep/constant.py": "X = 0"}]):
        folder = tmp_path / str(i)
        write_project(folder, 1)
        write(folder, files)
        digests += [each.settings for each in await compute(start(folder), "a")]
    assert digests[0] == digests[1] != digests[2]


async def test_a_program_that_the_function_writes_is_not_pinned(tmp_path):
    code = """
import importlib, pathlib
def f(response):
    pathlib.Path(__file__).with_name("solution.py").write_text(response)
    import solution
    return importlib.reload(solution).X
"""
    write(tmp_path, {"reward.py": code, "solution.py": "X = 0"})
    assert await score(start(tmp_path), "X = 1", "X = 2") == [1, 2]


async def test_a_program_that_a_subprocess_writes_is_not_pinned(tmp_path):
    code = """
import importlib.util, pathlib, subprocess
def f(response):
    file = pathlib.Path(__file__).with_name("solution.py")
    subprocess.run(["tee", file], input=response.encode())
    spec = importlib.util.spec_from_file_location("solution", file)
    spec.loader.exec_module(module := importlib.util.module_from_spec(spec))
    return module.X
"""
    write(tmp_path, {"reward.py": code, "solution.py": "X = 0"})
    assert await score(start(tmp_path), "X = 1", "X = 2") == [1, 2]


@pytest.mark.parametrize("prefix", ["", "async "])
async def test_a_subprocess_unpins_only_what_changes_during_its_call(tmp_path, prefix):
    code = f"""
import importlib, pathlib, subprocess
{prefix}def f(response):
    file = pathlib.Path(__file__).with_name("solution.py")
    subprocess.run(["tee", file], input=response.encode())
    import solution
    if importlib.reload(solution).X == 2:
        from bonus import X
        return X + solution.X
    return solution.X
"""
    write(tmp_path, {"reward.py": code, "solution.py": "X = 0", "bonus.py": "X = 10"})
    components = start(tmp_path)
    assert await score(components, "X = 1") == [1]
    write(tmp_path, {"bonus.py": "X = 20"})
    await asyncio.sleep(0.1)  # File times are coarse.
    assert await score(components, "X = 2") == [12]


@pytest.mark.parametrize("prefix", ["", "async "])
async def test_replaced_processes_end(tmp_path, prefix):
    write(tmp_path, {"reward.py": f"import os\n{prefix}def f(response): return os.getpid()"})
    components = start(tmp_path)
    [pid] = await score(components, "a")
    components.use_functions(components.load_functions())
    assert await score(components, "a") == [pid], "a function keeps its state until an edit"
    write(tmp_path, {"reward.py": (tmp_path / "reward.py").read_text() + "  # edited"})
    components.use_functions(components.load_functions())
    assert await score(components, "a") != [pid]
    until(lambda: not psutil.pid_exists(int(pid)))


async def test_call_names_a_static_method(tmp_path):
    code = "class A:\n @staticmethod\n def f(response): return 3\n def g(self, response): pass"
    write(tmp_path, {"reward.py": code})
    assert await score(start(tmp_path, "A.f"), "a") == [3]
    with pytest.raises(ConfigError, match="needs an instance of A"):
        start(tmp_path, "A.g")


@pytest.mark.parametrize("prefix", ["", "async "])
async def test_a_reload_keeps_the_deployed_text_and_says_so(tmp_path, prefix, capfd):
    code = f"""
import importlib, pathlib, subprocess, time, curriculum
helper = subprocess.Popen("cat", stdin=subprocess.PIPE)
{prefix}def f(response):
    print(flush=True)
    (marker := pathlib.Path(response)).touch()
    while marker.exists():
        time.sleep(0.01)
    importlib.reload(curriculum)
    return importlib.reload(curriculum).X
"""
    write(tmp_path, {"reward.py": code, "curriculum.py": "X = 1"})
    marker = tmp_path / "marker"

    call = asyncio.create_task(score(start(tmp_path), str(marker)))
    await asyncio.to_thread(until, marker.exists)

    write(tmp_path, {"curriculum.py": "X = 2"})
    marker.unlink()

    assert await call == [1]
    assert capfd.readouterr().err.count("curriculum.py, which has changed on disk") == 1


async def test_a_helper_that_outlives_the_calls_may_write_a_module(tmp_path):
    code = """
import importlib, socket, subprocess, solution
ours, theirs = socket.socketpair()
script = 'while read x; do echo "X = $x  # longer than the request" > "$0"; echo; done'
helper = subprocess.Popen(["sh", "-c", script, solution.__file__], stdin=theirs, stdout=-1)
def f(response):
    ours.sendall(response.encode() + b"\\n")
    helper.stdout.readline()
    return importlib.reload(solution).X
"""
    write(tmp_path, {"reward.py": code, "solution.py": "X = 0"})
    assert await score(start(tmp_path), "1", "22") == [1, 22]


async def test_a_module_that_an_import_generates_stays_out_of_the_digest(tmp_path):
    code = """
import os, pathlib, sys, tempfile
with tempfile.TemporaryDirectory() as folder:
    pathlib.Path(folder, "generated.py").write_text(f"X = {os.getpid()}")
    sys.path.append(folder)
    import generated
def f(response): return generated.X
"""
    write(tmp_path, {"reward.py": code})
    [first], [second] = [await compute(start(tmp_path), "a") for _ in range(2)]
    assert first.value != second.value
    assert first.settings == second.settings


async def test_a_child_may_disable_parts_of_python_as_graders_do(tmp_path):
    code = """
import os
def f(response):
    if not (pid := os.fork()):
        try:
            os.chdir(os.path.dirname(__file__))
            os.getcwd = None
            open("solution.py", "w").close()
            os._exit(7)
        finally:
            os._exit(1)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
"""
    write(tmp_path, {"reward.py": code})

    assert await score(start(tmp_path), "a") == [7]


async def test_a_written_program_may_have_a_computed_path(tmp_path):
    code = """
import importlib, pathlib, solution as module
def f(response):
    pathlib.Path(module.__file__).write_text(response)
    return importlib.reload(module).X
"""
    write(tmp_path, {"reward.py": code, "solution.py": "X = 0"})
    assert await score(start(tmp_path), "X = 1", "X = 2") == [1, 2]
