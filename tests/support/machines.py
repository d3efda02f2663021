"""Simulated machines, each with its own address, processes, home, /tmp and SSH server.

They need the namespaces and the downloads of ops/test-machines.
"""

import shutil
import socket
import subprocess
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from threading import Event, Thread

import psutil
from support.serve_command import QUIET, Program, offline_home

DOWNLOADS = Path(__file__).resolve().parents[2] / "out/machines"
TIMEOUT_S = 1100
ALL_PROTOCOLS = 3  # ETH_P_ALL
USERS = """\
root:*:0:0::/home/ray:/bin/bash
ray:*:4321:4321::/home/ray:/bin/bash
sshd:*:4322:65534::/run/sshd:/bin/false
"""
VARIABLES = QUIET | {
    "PIP_NO_INDEX": "1",
    "PIP_FIND_LINKS": "/mnt",
    "PIP_COMPILE": "0",
    "HF_HUB_OFFLINE": "1",
    # All machines share the cores and the memory of one.
    "RAY_raylet_start_wait_time_s": "90",
    "RAY_worker_niceness": "0",
    "RAY_worker_register_timeout_seconds": "600",
    "RAY_DEFAULT_OBJECT_STORE_MAX_MEMORY_BYTES": str(2**28),
}


def shell(script):
    subprocess.run(["bash", "-ec", script], check=True)


class Machine:
    """A machine that is off at first. Only its home survives a loss of power."""

    def __init__(self, folder, address):
        self.name = folder.name
        self.folder = folder
        self.address = address
        self.home = folder / "ray"
        self.numbers = count()
        shutil.copytree("/etc/skel", self.home)
        shutil.copytree(folder.parent / "ssh", self.home / ".ssh")
        offline_home(self.home)
        self.export(VARIABLES)

    def export(self, variables):
        with (self.home / ".profile").open("a") as file:
            file.writelines(f"export {name}='{value}'\n" for name, value in variables.items())

    def power_on(self):
        boot = f"""
            hostname {self.name}
            for folder in /tmp /run /dev/shm; do mount -t tmpfs none $folder; done
            mount --bind {self.folder} /home
            mount --bind {DOWNLOADS}/packages /mnt
            mount --bind ../passwd /etc/passwd
            mount --bind ../hosts /etc/hosts
            mkdir /run/sshd
            {DOWNLOADS}/sshd/usr/sbin/sshd -f /dev/null -h $PWD/../ssh/id_ed25519
            echo booted
            sleep infinity & wait
        """
        unshare = ["unshare", "--net", "--uts", "--pid", "--fork", "--mount-proc"]
        env = {"PATH": "/usr/bin:/usr/sbin"}
        self.program = Program([*unshare, "bash", "-ec", boot], env, self.folder / "boot.log")
        self.program.wait_for("booted")
        [self.init] = psutil.Process(self.program.pid).children()
        shell(f"""
            ip link add {self.name} type veth peer eth0 netns {self.init.pid}
            ip link set {self.name} master switch up
            ip="nsenter --target {self.init.pid} --net ip"
            $ip address add {self.address}/24 dev eth0
            $ip link set eth0 up
            $ip link set lo up
        """)

    def power_off(self):
        shell(f"ip link delete {self.name}")  # first, so that no peer sees a connection close
        self.init.kill()
        self.program.wait()

    def start(self, script):
        """Start a script in a login shell of root, and return its `Program`."""
        enter = ["nsenter", f"--target={self.init.pid}", "--net", "--mount", "--uts", "--pid"]
        words = [*enter, "bash", "--login", "-c", f"set -e; exec </dev/null; cd\n{script}"]
        return Program(words, {"HOME": "/home/ray"}, self.folder / f"{next(self.numbers)}.log")

    def run(self, script):
        program = self.start(script)
        assert program.wait(TIMEOUT_S) == 0, program.log[-6000:]
        return program.log

    def list_commands(self):
        processes = self.init.children(recursive=True)
        commands = []
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                commands.append(" ".join(process.cmdline()))
        return commands

    @contextmanager
    def record_traffic(self):
        """Yield a bytearray that receives the frames on this machine's cable."""

        def record():
            while not done.is_set():
                with suppress(TimeoutError):
                    frames.extend(cable.recv(2**17))

        frames = bytearray()
        done = Event()
        with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as cable:
            cable.bind((self.name, ALL_PROTOCOLS))
            cable.settimeout(0.2)
            thread = Thread(target=record)
            thread.start()
            try:
                yield frames
            finally:
                done.set()
                thread.join()


def create_machines(folder, names):
    """Return running machines on one switch. The first can log in to the others as `ray`."""
    assert Path("/proc/net/route").read_text().count("\n") <= 1, "use ops/test-machines"
    shell(f"""
        ip link add switch up type bridge
        mkdir {folder}/ssh && cd {folder}/ssh
        ssh-keygen -q -t ed25519 -N '' -f id_ed25519
        cp id_ed25519.pub authorized_keys
        echo "* $(cat id_ed25519.pub)" >known_hosts
    """)
    machines = [Machine(folder / name, f"10.77.0.{i}") for i, name in enumerate(names, 1)]
    hosts = "".join(f"{each.address} {each.name}\n" for each in machines)
    (folder / "hosts").write_text(f"127.0.0.1 localhost\n{hosts}")
    (folder / "passwd").write_text(USERS)
    for machine in machines[1:]:
        (machine.home / ".ssh/id_ed25519").unlink()
        shell(f"chown -R 4321:4321 {machine.home}")
    for machine in machines:
        machine.power_on()
    return machines
