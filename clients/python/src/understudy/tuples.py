"""Keys from tuples, which sort as the tuples do. This is FoundationDB's encoding, and the Rust client has the same.

>>> pack(("order", 17)) > pack(("order", 9))
True

Elements of different types sort in this order: None, bytes, str, tuple, int, float, bool, UUID.
"""

import struct
from typing import Any, TypeAlias
from uuid import UUID

from ._inputs import Range
from .errors import InvalidArgument

__all__ = ["Element", "pack", "range", "unpack"]

Element: TypeAlias = "bytes | str | tuple[Element, ...] | int | float | bool | UUID | None"

_END = 0x00
_BYTES = 0x01
_TEXT = 0x02
_TUPLE = 0x05
_ZERO = 0x14
"""The code of an integer differs from this one by its length, up to `_LONG`."""
_LONG = 9
"""The length of such an integer follows its code."""
_FLOAT = 0x20
_DOUBLE = 0x21
_FALSE = 0x26
_TRUE = 0x27
_UUID = 0x30
_ESCAPED_ZERO = b"\0\xff"


def pack(elements: tuple[Element, ...]) -> bytes:
    if not isinstance(elements, tuple):
        raise TypeError(f"a key is packed from a tuple, such as (name,), not from {type(elements).__name__}")
    return b"".join(b"\0" if element is None else _pack(element) for element in elements)


def range(prefix: tuple[Element, ...]) -> Range:
    """The longer tuples that begin with `prefix`."""
    packed = pack(prefix)
    return Range(packed + b"\0", packed + b"\xff")


def unpack(key: bytes) -> tuple[Any, ...]:
    reader = _Reader(key)
    elements = []
    try:
        while reader.offset < len(key):
            elements.append(reader.element())
    except (ValueError, RecursionError) as error:
        raise InvalidArgument(f"{key[:100]!r} is not a packed tuple: {error}") from None
    return tuple(elements)


def _pack(element: Element) -> bytes:
    match element:
        case None:
            return _ESCAPED_ZERO
        case bytes():
            return b"%c%b\0" % (_BYTES, element.replace(b"\0", _ESCAPED_ZERO))
        case str():
            return b"%c%b\0" % (_TEXT, element.encode().replace(b"\0", _ESCAPED_ZERO))
        case tuple():
            return b"%c%b\0" % (_TUPLE, b"".join(map(_pack, element)))
        case bool():
            return bytes([_TRUE if element else _FALSE])
        case int():
            return _pack_integer(element)
        case float():
            bits = struct.pack(">d", element)
            return bytes([_DOUBLE]) + _flip(bits, is_negative=bits[0] >= 0x80)
        case UUID():
            return bytes([_UUID]) + element.bytes
    raise TypeError(f"a tuple has None, bytes, str, tuple, int, float, bool or UUID, not {type(element).__name__}")


def _pack_integer(number: int) -> bytes:
    size = (number.bit_length() + 7) // 8
    if size > 0xFF:
        raise InvalidArgument(f"an integer in a tuple has {size} bytes, but the limit is 255")
    if number >= 0:
        head = [_ZERO + size] if size < _LONG else [_ZERO + _LONG, size]
        return bytes(head) + number.to_bytes(size, "big")
    head = [_ZERO - size] if size < _LONG else [_ZERO - _LONG, size ^ 0xFF]
    return bytes(head) + (number + (1 << 8 * size) - 1).to_bytes(size, "big")


def _flip(bits: bytes, is_negative: bool) -> bytes:
    """Turns the order of floats into that of their bytes, and back."""
    return bytes(byte ^ 0xFF for byte in bits) if is_negative else bytes([bits[0] ^ 0x80]) + bits[1:]


class _Reader:
    def __init__(self, key: bytes) -> None:
        self._key = key
        self.offset = 0

    def element(self) -> Element:
        code = self._take(1)[0]
        if code == _END:
            return None
        if code in (_BYTES, _TEXT):
            return self._bytes() if code == _BYTES else self._bytes().decode()
        if code == _TUPLE:
            return self._tuple()
        if abs(code - _ZERO) <= _LONG:
            return self._integer(code - _ZERO)
        if code in (_FLOAT, _DOUBLE):
            form = struct.Struct(">f" if code == _FLOAT else ">d")
            bits = self._take(form.size)
            return float(form.unpack(_flip(bits, is_negative=bits[0] < 0x80))[0])
        if code in (_FALSE, _TRUE):
            return code == _TRUE
        if code == _UUID:
            return UUID(bytes=self._take(16))
        raise ValueError(f"the byte {code:#04x} begins no element")

    def _take(self, size: int) -> bytes:
        self.offset += size
        if self.offset > len(self._key):
            raise ValueError("it ends inside an element")
        return self._key[self.offset - size : self.offset]

    def _skip(self, expected: bytes) -> bool:
        is_next = self._key.startswith(expected, self.offset)
        self.offset += is_next * len(expected)
        return is_next

    def _bytes(self) -> bytes:
        parts = []
        while True:
            end = self._key.find(b"\0", self.offset)
            parts.append(self._take((len(self._key) if end < 0 else end) + 1 - self.offset))
            if not self._skip(b"\xff"):
                return b"".join(parts)[:-1]

    def _tuple(self) -> tuple[Element, ...]:
        elements: list[Element] = []
        while True:
            if self._skip(_ESCAPED_ZERO):
                elements.append(None)
            elif self._skip(b"\0"):
                return tuple(elements)
            else:
                elements.append(self.element())

    def _integer(self, signed_size: int) -> int:
        size = abs(signed_size)
        if size == _LONG:
            size = self._take(1)[0] ^ (0xFF if signed_size < 0 else 0)
        number = int.from_bytes(self._take(size), "big")
        return number + 1 - (1 << 8 * size) if signed_size < 0 else number
