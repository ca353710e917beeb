"""Endpoints, TLS settings and credentials."""

import os
import re
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from pathlib import Path

from ._native import read_password
from .errors import InvalidArgument


@dataclass(frozen=True, kw_only=True)
class Security:
    """`ca`, `cert` and `key` are PEM files, and turn TLS on. A `token` is not renewed; those of a password are.

    A `password_file` is read again when a node refuses its password.
    """

    ca: str | Path | None = None
    cert: str | Path | None = None
    key: str | Path | None = None
    user: str | None = None
    password: str | None = field(default=None, repr=False)
    password_file: str | Path | None = None
    token: str | None = field(default=None, repr=False)
    allow_cleartext_password: bool = False

    def __post_init__(self) -> None:
        if self.key and not self.cert:
            raise InvalidArgument("a key needs its certificate; give cert")
        if (self.password is not None or self.password_file) and not self.user:
            raise InvalidArgument("a password needs its user; give user")
        if not isinstance(self.password, str | None):
            raise TypeError(f"the password must be str, not {type(self.password).__name__}")
        for name, header in (("user", self.user), ("token", self.token)):
            if header is not None and not re.fullmatch(r"[ -~]+", header):
                raise InvalidArgument(f"the {name} is malformed; give printable ASCII characters")

    @classmethod
    def from_environment(cls) -> "Security":
        """Reads the variables of the command line."""
        user = _variable("USER")
        password = _variable("PASSWORD") if user else None
        password_file = _variable("PASSWORD_FILE") if user and password is None else None
        if password_file and not os.path.isfile(path := os.path.expanduser(password_file)):
            # A pipe has the password only once, but several clients may get this object.
            password, password_file = read_password(path), None

        token = None if password or password_file else _variable("TOKEN")
        allows_cleartext = _variable("ALLOW_CLEARTEXT_PASSWORD") or ""
        return cls(
            ca=_variable("CLIENT_CA") or _variable("TLS_CA"),
            cert=_variable("CLIENT_CERT"),
            key=_variable("CLIENT_KEY"),
            user=user,
            password=password,
            password_file=password_file,
            token=token and token.strip(),
            allow_cleartext_password=allows_cleartext.lower() in ("1", "on", "true", "yes"),
        )


def for_the_core(security: Security) -> Security:
    """The paths become absolute, because the core reads the files again later, perhaps from another directory."""

    def whole(path: str | Path | None) -> str | None:
        return str(Path(path).expanduser().absolute()) if path else None

    return replace(
        security,
        ca=whole(security.ca),
        cert=whole(security.cert),
        key=whole(security.key),
        password_file=whole(security.password_file),
        allow_cleartext_password=bool(security.allow_cleartext_password),
    )


def endpoint_list(endpoints: str | Iterable[str] | None) -> list[str]:
    if endpoints is None:
        endpoints = _variable("ENDPOINTS") or "127.0.0.1:7400"
    return (endpoints if isinstance(endpoints, str) else ",".join(endpoints)).split(",")


def _variable(name: str) -> str | None:
    return os.environ.get(f"UNDERSTUDY_{name}") or None
