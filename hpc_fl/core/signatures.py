"""The signatures of a user's functions."""

import inspect
from annotationlib import Format
from collections.abc import Callable
from typing import Any


def signature(function: Callable[..., Any]) -> inspect.Signature:
    """Return a function's signature, even if an annotation names what only a type checker imports."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)


def has_undefined_annotation(function: Callable[..., Any]) -> bool:
    """Return whether another library would fail to read the function's signature, for want of a name."""
    try:
        inspect.signature(function)
    except NameError, AttributeError:
        return True
    return False
