"""Endpoints, TLS settings and credentials."""

import ipaddress
import os
import re
import ssl
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path

import grpc

from ..errors import InvalidArgument

_ENDPOINT = re.compile(r"(?:(https?)://)?((?:[\w.-]+|\[[0-9a-f:.]+\]):(\d{1,5}))/?", re.IGNORECASE)


@dataclass(frozen=True, kw_only=True)
class Security:
    """`ca`, `cert` and `key` are PEM files, and turn TLS on. A `token` is not renewed; those of a `password` are."""

    ca: str | Path | None = None
    cert: str | Path | None = None
    key: str | Path | None = None
    user: str | None = None
    password: str | None = field(default=None, repr=False)
    token: str | None = field(default=None, repr=False)
    allow_cleartext_password: bool = False

    def __post_init__(self) -> None:
        if self.key and not self.cert:
            raise InvalidArgument("a key needs its certificate; give cert")
        if self.password is not None and not self.user:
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
        if user and password is None and (file := _variable("PASSWORD_FILE")):
            password = _read_password(Path(file).expanduser())

        token = None if password else _variable("TOKEN")
        allows_cleartext = _variable("ALLOW_CLEARTEXT_PASSWORD") or ""
        return cls(
            ca=_variable("CLIENT_CA") or _variable("TLS_CA"),
            cert=_variable("CLIENT_CERT"),
            key=_variable("CLIENT_KEY"),
            user=user,
            password=password,
            token=token and token.strip(),
            allow_cleartext_password=allows_cleartext.lower() in ("1", "on", "true", "yes"),
        )


@dataclass(frozen=True, eq=False)
class Token:
    text: str | None = field(repr=False)
    renew_at: float = 0.0
    issuer: str = ""
    """The address of the login."""


class Account:
    """What the connections of one client share, with the newest token that any of them has got."""

    def __init__(self, security: Security, is_https: bool) -> None:
        self.security = security
        self.tls = _tls(security) if is_https or security.ca or security.cert else None
        self.token = Token(security.token)

    def may_send_secrets(self, address: str) -> bool:
        if self.tls or self.security.allow_cleartext_password:
            return True
        host = address.rpartition(":")[0].strip("[]")
        try:
            return ipaddress.ip_address(host).is_loopback
        except ValueError:
            return host.lower() == "localhost"


def parse_endpoints(endpoints: str | Iterable[str] | None) -> tuple[list[str], bool]:
    """Returns the addresses, and whether one of them asks for TLS."""
    if endpoints is None:
        endpoints = _variable("ENDPOINTS") or "127.0.0.1:7400"
    if not isinstance(endpoints, str):
        endpoints = ",".join(endpoints)

    addresses = []
    is_https = False
    for text in endpoints.split(","):
        found = _ENDPOINT.fullmatch(text.strip())
        if not found or not 0 < int(found[3]) < 65536:
            raise InvalidArgument(f"{text!r} is not an endpoint; give host:port, for example 127.0.0.1:7400")
        addresses.append(found[2])
        is_https |= (found[1] or "").lower() == "https"
    return addresses, is_https


def _read_password(path: Path) -> str:
    """Reads UTF-8, with or without a byte order mark. Blanks belong to the password, and line ends do not."""
    try:
        password = path.read_text("utf-8-sig").rstrip("\r\n")
    except UnicodeDecodeError:
        password = None
    # UTF-16 without a mark is valid UTF-8, with zeros.
    if password is None or "\0" in password:
        raise InvalidArgument(f"the password file {path} is not UTF-8; save it as UTF-8")
    return password


def _variable(name: str) -> str | None:
    return os.environ.get(f"UNDERSTUDY_{name}") or None


def _tls(security: Security) -> grpc.ChannelCredentials:
    return grpc.ssl_channel_credentials(
        _pem(security.ca or ssl.get_default_verify_paths().cafile, "CERTIFICATE"),
        _pem(security.key or security.cert, "PRIVATE KEY"),
        _pem(security.cert, "CERTIFICATE"),
    )


def _pem(path: str | Path | None, label: str) -> bytes | None:
    if not path:
        return None
    content = Path(path).expanduser().read_bytes()
    if f"{label}-----".encode() not in content:
        raise InvalidArgument(f"{path} has no {label.lower()}; give a PEM file that has one")
    return content
