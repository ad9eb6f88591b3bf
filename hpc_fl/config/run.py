"""The whole run as frozen, validated data."""

from __future__ import annotations

from typing import Any

from pydantic import model_validator

from hpc_fl.config.compatibility import check_config
from hpc_fl.config.data import names_parties
from hpc_fl.config.overrides import Origin
from hpc_fl.config.schema import RunSchema


class Config(RunSchema):
    """The configuration of a run, in which every option that is set is implemented by its :attr:`mode`.

    Make one with :func:`hpc_fl.load_config` or :func:`hpc_fl.make_config`. The tuned values of the digits
    example are in ``digits.yaml`` beside this file.
    """

    _origin: Origin = Origin()

    @property
    def origin(self) -> Origin:
        """The keys that the overrides behind this configuration have dropped."""
        return self._origin

    def title(self, *, data_from_python: bool = False) -> str:
        """Return the name to display. The default name is an example's, which misstates other data."""
        if self.name != Config.model_fields["name"].default:
            return self.name
        return "unnamed" if data_from_python else str(self.data.name)

    def with_origin(self, origin: Origin) -> Config:
        """Return an equal configuration that remembers ``origin``."""
        copy = self.model_copy()
        copy._origin = origin
        return copy

    @model_validator(mode="before")
    @classmethod
    def _keep_named_parties(cls, given: Any) -> Any:
        """Make ``natural`` the default partition of a data set that names its own parties."""
        is_named = isinstance(given, dict) and names_parties(given.get("data"))
        return {"partition": "natural", **given} if is_named else given

    @model_validator(mode="after")
    def _check_compatibility(self) -> Config:
        if error := next(check_config(self), None):
            raise ValueError(error)
        return self
