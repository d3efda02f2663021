"""Shows Python a host with 128 cores, and a container's limit of $CPU_LIMIT of them (default: 2).

Put this folder first on PYTHONPATH. Ray and this package then read that limit. Nothing enforces it.
"""

import builtins
import io
import os

HOST_CORES = 128
PERIOD_US = 100_000
QUOTA_US = int(float(os.environ.get("CPU_LIMIT", 2)) * PERIOD_US)
FILES = {
    "/proc/self/cgroup": "0::/\n",
    "/sys/fs/cgroup/cpu.max": f"{QUOTA_US} {PERIOD_US}\n",
}
CGROUP_V1_FOLDERS = ("/sys/fs/cgroup/cpu/", "/sys/fs/cgroup/cpuset/")
real_open = io.open
real_exists = os.path.exists
is_pinned = len(os.sched_getaffinity(0)) < os.cpu_count()


def simulated_open(file, mode="r", *arguments, **options):
    if mode == "r" and str(file) in FILES:
        return io.StringIO(FILES[str(file)])
    return real_open(file, mode, *arguments, **options)


def simulated_exists(path):
    if str(path).startswith(CGROUP_V1_FOLDERS):
        return False
    return str(path) in FILES or real_exists(path)


builtins.open = io.open = simulated_open
os.path.exists = simulated_exists
os.cpu_count = lambda: HOST_CORES
if not is_pinned:
    os.sched_getaffinity = lambda pid: set(range(HOST_CORES))
