"""Supports the generated modules in `understudy.v1`."""

from typing import Any

from google.protobuf import descriptor_pool
from google.protobuf.descriptor import Descriptor
from google.protobuf.internal.enum_type_wrapper import EnumTypeWrapper
from google.protobuf.message_factory import GetMessageClass


def define(module: dict[str, Any], serialized: bytes) -> None:
    """Defines the same names for a proto file as protoc does."""
    file = module["DESCRIPTOR"] = descriptor_pool.Default().AddSerializedFile(serialized)
    for name, enum in file.enum_types_by_name.items():
        module[name] = EnumTypeWrapper(enum)
        module.update((value.name, value.number) for value in enum.values)
    for name, message in file.message_types_by_name.items():
        module[name] = _class_of(message, module["__name__"])


def _class_of(message: Descriptor, module: str) -> type:
    made = GetMessageClass(message)
    made.__module__ = module
    for nested in message.nested_types:
        setattr(made, nested.name, _class_of(nested, module))
    return made
