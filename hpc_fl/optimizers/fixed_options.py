"""Warns when a script assigns to an option that its optimiser reads only once."""

import warnings


class FixedOptions:
    """A base class for optimisers. The constructor passes the options that it has used up to ``_fix``."""

    _fixed: frozenset[str] = frozenset()

    def _fix(self, *names: str) -> None:
        self._fixed |= {*names}

    def __setattr__(self, name: str, value: object) -> None:
        if name in self._fixed and value != getattr(self, name):
            warnings.warn(
                f"{type(self).__name__}: {name} is read when the optimiser is created, so this assignment "
                "does not apply. Create a new optimiser with that value.",
                RuntimeWarning,
                stacklevel=2,
            )
        super().__setattr__(name, value)
