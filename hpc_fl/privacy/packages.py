"""Checks for the optional packages of the ``privacy`` extra."""

from importlib.util import find_spec

from hpc_fl.errors import ConfigError


def require_packages() -> None:
    """Raise :class:`ConfigError` if a package of the ``privacy`` extra is not installed."""
    missing = [name for name in ("cryptography", "dp_accounting") if find_spec(name) is None]
    if missing:
        raise ConfigError(
            f"differential privacy and secure aggregation need {' and '.join(missing)}: "
            "pip install 'hpc_fl[privacy]'"
        )


def can_compare() -> bool:
    """Return whether this rank can take part in private equality tests."""
    return find_spec("cryptography") is not None
