"""Sockets of a second Unix user, which only root can create."""

import os
import socket

import pytest

OTHER_USER = 65534


def make_foreign_socket(family=socket.AF_INET):
    """Return a TCP socket that the kernel reports as another user's, or skip the test."""
    if os.geteuid():
        pytest.skip("only root can act as a second user")
    foreign = socket.socket(family)
    os.fchown(foreign.fileno(), OTHER_USER, OTHER_USER)
    return foreign
