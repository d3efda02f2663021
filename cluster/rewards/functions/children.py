"""The child processes of a reward function: whether it uses any, and the signals that they get.

A job's service blocks or ignores the signals that a scheduler sends to all of its processes.
Children inherit both, so a function could not end them. They do not inherit a handler.
"""

from __future__ import annotations

import ctypes
import os
import resource
import signal
import threading

JOB_SIGNALS = (signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)


class ChildUse:
    """Tells whether this process has started or reaped a child since this object was created."""

    def __init__(self) -> None:
        self._before = self._read()

    def has_changed(self) -> bool:
        return self._read() != self._before

    def _read(self) -> object:
        return has_children(), resource.getrusage(resource.RUSAGE_CHILDREN)


def has_children() -> bool:
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return False
    return True


class SignalShield:
    """Lets a function's process outlive the job's signals, while its children get the defaults."""

    def __init__(self) -> None:
        self._children = ChildUse()
        self._forking = threading.local()

    def install(self) -> None:
        """Replace the inherited mask and ignored signals with a handler."""
        blocked = signal.pthread_sigmask(signal.SIG_BLOCK, ())
        for number in JOB_SIGNALS:
            if number in blocked or signal.getsignal(number) == signal.SIG_IGN:
                signal.signal(number, self._handle)
        # A function could catch a KeyboardInterrupt and return a reward, so SIGINT ends the
        # process. Python's own record of its handler stays, which `interrupt_main` needs.
        if signal.SIGINT in blocked:
            ctypes.CDLL(None).signal(signal.SIGINT, None)
        os.register_at_fork(
            before=self._block, after_in_parent=self._unblock, after_in_child=self._reset
        )
        signal.pthread_sigmask(signal.SIG_SETMASK, ())

    def finish_loading(self) -> None:
        """Forget the programs that imports have run."""
        self._children = ChildUse()

    def _handle(self, number: int, frame: object) -> None:
        # The signal has ended the children too, which the function would take for failed tests.
        # A new process scores its responses again.
        if has_children() or self._children.has_changed():
            os.kill(os.getpid(), signal.SIGKILL)

    def _block(self) -> None:
        # Otherwise a child would lose a signal that arrives before `_reset`.
        self._forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, JOB_SIGNALS)

    def _unblock(self) -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, self._forking.mask)

    def _reset(self) -> None:
        for number in JOB_SIGNALS:
            if signal.getsignal(number) == self._handle:
                signal.signal(number, signal.SIG_DFL)
        if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
            signal.signal(signal.SIGINT, signal.default_int_handler)  # This undoes `install`.
        self._unblock()
