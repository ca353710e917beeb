"""Prints the public names and signatures of the installed Python package, as facts that an addition leaves true."""

import importlib
import inspect
import pkgutil
import re
from collections.abc import Callable, Iterator
from types import ModuleType

import understudy

# Programs get these from the client, and do not call their constructors.
RETURNED = {"Consumer", "Election", "Lease", "Lock", "Outcome", "Scan", "Transaction", "Watch"}
PROTOCOLS = re.compile(r"__(a?enter|a?exit|a?iter|a?next|bool|str)__")


def is_ours(value: object) -> bool:
    return getattr(value, "__module__", "").startswith("understudy")


def module_facts(module: ModuleType) -> Iterator[str]:
    defined = [name for name, value in vars(module).items() if getattr(value, "__module__", "") == module.__name__]
    for name in getattr(module, "__all__", defined):
        if name.startswith("_"):
            continue

        path = f"{module.__name__}.{name}"
        value = getattr(module, name)
        yield f"{path} exists"
        if inspect.isclass(value):
            yield from class_facts(path, value)
        elif inspect.isfunction(value):
            yield from function_facts(path, value)


def class_facts(path: str, kind: type) -> Iterator[str]:
    if issubclass(kind, Exception):
        yield from (f"{path} is caught as {base.__name__}" for base in kind.__mro__[1:-3])
        own = [kind]
    else:
        own = [base for base in kind.__mro__ if is_ours(base)]

    if fields := getattr(kind, "_fields", None):
        yield f"{path} unpacks to {', '.join(fields)}"
    if kind.__name__ not in RETURNED and any({"__init__", "__new__"} & set(vars(base)) for base in own):
        yield from function_facts(path, kind)

    for base in own:
        assigned = re.findall(r"self\.(\w+)(?:: [^=\n]+)? = ", inspect.getsource(base))
        for name in {*vars(base), *inspect.get_annotations(base), *assigned}:
            member = getattr(kind, name, None)
            if PROTOCOLS.fullmatch(name):
                yield f"{path}.{name} exists"
            elif name.startswith("_"):
                continue
            elif inspect.isfunction(member) or inspect.ismethod(member):
                yield from function_facts(f"{path}.{name}", member)
            else:
                yield f"{path}.{name} is an attribute"


def function_facts(path: str, function: Callable[..., object]) -> Iterator[str]:
    parameters = [it for it in inspect.signature(function).parameters.values() if it.name != "self"]
    named = [it for it in parameters if it.kind not in (it.VAR_POSITIONAL, it.VAR_KEYWORD)]
    required = ", ".join(it.name for it in named if it.default is it.empty)
    yield f"{path}({required}) is {'awaited' if inspect.iscoroutinefunction(function) else 'called'}"

    for position, parameter in enumerate(parameters):
        place = "" if parameter.kind in (parameter.KEYWORD_ONLY, parameter.VAR_KEYWORD) else f" at {position}"
        default = "" if parameter.default is parameter.empty else f" = {parameter.default!r}"
        yield f"{path}: {parameter.name}{default}, {parameter.kind.description}{place}"


if __name__ == "__main__":
    names = [f"understudy.{it.name}" for it in pkgutil.iter_modules(understudy.__path__) if it.name[0] != "_"]
    for name in ["understudy", *names]:
        print(f"{name} exists", *module_facts(importlib.import_module(name)), sep="\n")
