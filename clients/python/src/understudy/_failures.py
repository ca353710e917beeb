"""The classes from which the native module makes exceptions."""

import re

from . import errors


class Unconfirmed(errors.OutcomeUnknown, errors.Unavailable):
    """A call that is harmless to repeat may have taken effect."""


_BY_NAME = {name: kind for name, kind in vars(errors).items() if isinstance(kind, type) and issubclass(kind, Exception)}
_BY_REASON = {re.sub(r"(?<=.)(?=[A-Z])", "_", name).upper(): kind for name, kind in _BY_NAME.items()}
CLASSES = {**_BY_NAME, **_BY_REASON, "Unconfirmed": Unconfirmed}
