"""What a client shares with its locks and its observers of elections."""

from . import _isolation
from ._native import Core
from ._waiting import Wait


class Session:
    def __init__(self, native: Core, wait: Wait, is_from_shell: bool) -> None:
        """`is_from_shell` tells that neither the application nor a fixture has chosen the endpoints."""
        self.native = native
        self.wait = wait
        self._shell_addresses = native.endpoints() if is_from_shell else []

    def core(self) -> Core:
        """The core, for a call that a test with a temporary cluster must not send to the cluster of the shell."""
        if _isolation.is_enforced:
            _isolation.check(self._shell_addresses)
        return self.native
