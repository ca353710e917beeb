"""Keeps a test that has a temporary cluster away from the cluster that the shell names."""

from .errors import UsageError

is_enforced = False
"""Whether the running test uses one of the fixtures."""
is_environment_replaced = False
"""Whether a fixture has set `UNDERSTUDY_ENDPOINTS`."""
temporary_addresses: set[str] = set()


def check(shell_addresses: list[str]) -> None:
    if is_enforced and not temporary_addresses.issuperset(shell_addresses):
        raise UsageError(
            f"this client was created before the test's fixture, and would reach {','.join(shell_addresses)}; "
            "create it in the test, or replace it with the fixture's client()"
        )
