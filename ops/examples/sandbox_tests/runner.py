"""The functions whose source runs in the sandbox, so they import what they need."""


def digest(output: str, kind: str) -> str:
    """Hash an output, without the differences that do not count. Edit this to compare otherwise."""
    import hashlib
    import json

    def read_float(text: str) -> float:
        return int(number) if (number := round(float(text), 6)).is_integer() else number

    if kind == "json":
        output = json.dumps(json.loads(output, parse_float=read_float), sort_keys=True)
    lines = [line.split() for line in output.strip().splitlines()]
    return hashlib.sha256(
        json.dumps(lines[-1:] if kind == "script" else lines).encode()
    ).hexdigest()


def run_cases(limits: dict[str, int]) -> None:
    """Print the digest of each test's output, or null. Exit with 1 if the sandbox is too busy."""
    import contextlib
    import json
    import os
    import resource
    import subprocess
    import sys
    from pathlib import Path

    def set_limits() -> None:
        resource.setrlimit(resource.RLIMIT_CPU, (limits["cpu_s"], limits["cpu_s"] + 1))
        resource.setrlimit(resource.RLIMIT_DATA, (limits["memory_mib"] << 20,) * 2)
        resource.setrlimit(resource.RLIMIT_FSIZE, (limits["output_mib"] << 20,) * 2)

    def is_waiting_for_machine(group: int) -> bool:
        for path in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                for stat in path.glob("task/*/stat"):
                    state, _, own_group = stat.read_text().rpartition(")")[2].split()[:3]
                    if int(own_group) == group and state in "RD":
                        return True
        return False

    job = json.loads(Path("job.json").read_text())
    slept_s = 0
    cpu_s = 0.0
    Path("job.json").unlink()
    found = []
    for code, stdin, kind in job["cases"]:
        Path("main.py").write_text(f"program = {job['program']!a}\n{code}", "utf-8")
        Path("input").write_text(stdin, "utf-8", "replace")
        with open("input") as given, open("output", "w+", errors="replace") as output:
            child = subprocess.Popen(
                [sys.executable, "-X", "utf8", "main.py"],
                stdin=given,
                stdout=output,
                stderr=subprocess.DEVNULL,
                preexec_fn=set_limits,
                start_new_session=True,
            )
            try:
                is_killed = child.wait(limits["wall_s"]) == -9
                is_starved = False
            except subprocess.TimeoutExpired:
                is_killed = False
                is_starved = is_waiting_for_machine(child.pid)
                slept_s += limits["wall_s"]
            with contextlib.suppress(ProcessLookupError):
                os.killpg(child.pid, 9)
            status = child.wait()
            before_s = cpu_s
            cpu_s = sum(os.times()[2:4])
            if is_starved or (is_killed and cpu_s - before_s < limits["cpu_s"]):
                sys.exit("the sandbox has too little CPU time or memory")
            output.seek(0)
            result = None
            with contextlib.suppress(ValueError, RecursionError):
                result = None if status else digest(output.read(), kind)
        found.append(result)
        if (result is None and job["stop_early"]) or cpu_s + slept_s > limits["total_s"]:
            break
    print(json.dumps(found))
