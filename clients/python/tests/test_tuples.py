import json
import random
from uuid import UUID

import pytest
from support import ROOT

from understudy import errors, tuples


def element_of(value):
    if isinstance(value, dict):
        return bytes.fromhex(value["bytes"])
    return tuple(map(element_of, value)) if isinstance(value, list) else value


def test_the_vectors_that_rust_shares():
    lines = (ROOT / "clients/tuple-vectors.txt").read_text(encoding="utf-8").splitlines()
    keys = []
    for text, digits in (line.split("=") for line in lines if not line.startswith("#")):
        keys.append(bytes.fromhex(digits))
        assert tuples.pack(element_of(json.loads(text))) == keys[-1]
        assert repr(tuples.unpack(keys[-1])) == repr(element_of(json.loads(text)))
    assert len(keys) > 20
    assert keys == sorted(keys)


def test_keys_sort_as_their_tuples_and_come_back():
    chance = random.Random(1)

    def sample():
        number = chance.choice([-1, 1]) * (2 ** chance.randrange(200) - chance.randrange(2))
        data = bytes(chance.choices(b"\0\1\xff", k=chance.randrange(3)))
        return data, (number, chance.uniform(-9, 9)), UUID(int=chance.getrandbits(128))

    samples = sorted(sample() for _ in range(2000))
    assert [tuples.unpack(key) for key in sorted(map(tuples.pack, samples))] == samples


def test_a_range_has_only_longer_tuples():
    inside = [("a", None), ("a", True), ("a", UUID(int=1), 1)]
    others = [("a",), ("a\0",), ("ab", 1)]
    assert [each for each in inside + others if tuples.pack(each) in tuples.range(("a",))] == inside


@pytest.mark.parametrize("key", [b"text", b"\x02a", b"\x02\xff\0", b"\x05\x14", b"\x16\x01", b"\x05" * 16_000])
def test_other_keys_are_refused(key):
    with pytest.raises(errors.InvalidArgument, match="not a packed tuple"):
        tuples.unpack(key)


@pytest.mark.parametrize("given", ["a", ([1],), ({},)])
def test_other_types_are_refused(given):
    with pytest.raises(TypeError):
        tuples.pack(given)
