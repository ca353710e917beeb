"""Makes the blocking calls of grpcio safe against an exception from a signal handler, such as `KeyboardInterrupt`."""

import importlib
import threading
import traceback
from contextlib import _GeneratorContextManager, suppress
from typing import Any

import grpc

from .wire import NoAnswer

_LOCKING = (threading.Condition.__enter__.__code__, threading.Condition.__exit__.__code__)
_YIELDING = (_GeneratorContextManager.__enter__.__code__, _GeneratorContextManager.__exit__.__code__)


def release_locks(interrupt: BaseException) -> None:
    """Frees the lock that grpcio keeps if a `with` block is interrupted as it begins or ends.

    All other threads would wait for that lock forever. Only the traceback leads to it.
    """
    for frame, _ in traceback.walk_tb(interrupt.__traceback__):
        if frame.f_code in _LOCKING:
            # The lock is reentrant, so it refuses a thread that does not hold it.
            with suppress(RuntimeError):
                frame.f_locals["self"].release()
        elif frame.f_code in _YIELDING:
            frame.f_locals["self"].gen.close()


class InlineStream:
    """A stream that runs in the thread of its reader. An interrupt can wedge the thread that other streams share."""

    @staticmethod
    def options() -> list[tuple[str, int]]:
        """Without the private names that `_drain` needs, streams share a thread, because each one would leak."""
        with suppress(ImportError, AttributeError):
            consume = importlib.import_module("grpc._channel")._SingleThreadedRendezvous._consume_next_event
            if "_state" in consume.__code__.co_names:
                return [("SingleThreadedUnaryStream", 1)]
        return []

    def __init__(self, call: Any) -> None:
        self._call = call
        self._polling = threading.Lock()
        # An interrupt can destroy the event queue of the call, and then another poll would crash the process.
        self._may_poll = True
        self._is_cancelled = False

    def __next__(self) -> Any:
        try:
            return self._poll()
        finally:
            if self._is_cancelled:
                self.cancel()

    def _poll(self) -> Any:
        with self._polling:
            if not self._may_poll:
                raise NoAnswer("the stream was cancelled before the node answered")
            try:
                return next(self._call)
            except (StopIteration, grpc.RpcError):
                raise
            except BaseException as interrupt:
                self._may_poll = False
                release_locks(interrupt)
                raise

    def cancel(self) -> None:
        """If a reader is waiting, that reader frees the call."""
        self._is_cancelled = True
        try:
            self._call.cancel()
            if not self._polling.locked():
                with self._polling:
                    self._drain()
        except BaseException as interrupt:
            release_locks(interrupt)
            raise

    def _drain(self) -> None:
        """grpcio frees a call only after its last event, and has no public way to take those of a cancelled call."""
        if not self._may_poll:
            return
        self._may_poll = False
        with suppress(AttributeError, TypeError):
            while self._call._state.due:
                self._call._consume_next_event()
