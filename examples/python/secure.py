"""Connects with TLS, logs in, and prints the user: secure.py HOST:PORT CA_FILE USER PASSWORD_FILE."""

import sys
from pathlib import Path

import grpc

from understudy.v1.access_pb2 import LoginRequest, WhoAmIRequest
from understudy.v1.access_pb2_grpc import AccessStub


def main(address: str, ca_file: str, user: str, password_file: str) -> None:
    tls = grpc.ssl_channel_credentials(Path(ca_file).read_bytes())
    access = AccessStub(grpc.secure_channel(address, tls))
    password = Path(password_file).read_text().rstrip("\r\n")
    token = access.Login(LoginRequest(user=user, password=password), timeout=30).token
    # Every call of every service takes the token in this way.
    metadata = (("authorization", f"Bearer {token}"),)
    print(access.WhoAmI(WhoAmIRequest(), metadata=metadata, timeout=30).user)


if __name__ == "__main__":
    main(*sys.argv[1:])
