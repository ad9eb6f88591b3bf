"""The settings on the command line of a site that joins a lead."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass
from typing import Any, Final

from hpc_fl.config import Config, make_config
from hpc_fl.config.hints import key_hint
from hpc_fl.config.load import make_section, parse_override
from hpc_fl.config.overrides import is_bare_name, set_key
from hpc_fl.config.schema import RunSchema
from hpc_fl.config.scopes import SCOPES, Scope, leaves, put, scope_of
from hpc_fl.config.torch_names import did_you_mean
from hpc_fl.errors import ConfigError

FILE_DATA: Final = ("files", "text")
"""The data sets that read the files which ``--data`` names."""
_OPEN_SECTIONS: Final = ("training.optimizer", "training.optimizer_rest", "training.schedule")
"""Sections whose further keys are the arguments of a torch class."""
_LEAD_ONLY: Final = ("telemetry.tensorboard", "telemetry.mlflow", "telemetry.wandb")


@dataclass(frozen=True)
class SiteSettings:
    """The choices of a site that takes the rest of its configuration from a lead.

    Attributes:
        name: The site's name.
        data: The glob pattern of its data files, or None if the settings or its own code name the data.
        values: Its settings by dotted key, with a section's ``name`` before the section's other keys.
    """

    name: str
    data: str | None
    values: Mapping[str, Any]

    @classmethod
    def parse(cls, name: str, data: str | None, overrides: Sequence[str] = ()) -> SiteSettings:
        """Parse ``key.sub=value`` settings, and check what can be checked without the lead's configuration.

        Raises:
            ConfigError: If a key is unknown, or a setting cannot take effect at a site.
        """
        values = dict(pair for text in overrides for pair in _single_keys(*parse_override(text)))
        names_first = dict(sorted(values.items(), key=lambda pair: not pair[0].endswith(".name")))
        settings = cls(name, data, names_first)

        for key, value in values.items():
            _require_known(key)
            if key == "data" or key.endswith(".args"):
                raise ConfigError(f"{key}: got {value!r}; set its keys, as {key}.KEY=value")
            if key in _LEAD_ONLY and value:
                raise ConfigError(f"{key}: only the lead has the run's metrics to log; set it there")
        if not values.get("data.local", True):
            raise ConfigError("data.local: got false, but a site's data are always local; remove it")
        if data is not None and ("data.train" in values or values.get("data.name", "files") not in FILE_DATA):
            raise ConfigError("--data: the settings data.name or data.train name other data; give only one")
        settings._check_data_keys()
        return settings

    def _check_data_keys(self) -> None:
        """Raise ConfigError if the ``data`` settings fit no data set that the lead may name."""
        data_settings = {key: value for key, value in self.values.items() if key.startswith("data.")}
        errors = []
        # Without --data, the lead may also name a function that loads the data.
        kinds = FILE_DATA if self.data else (*FILE_DATA, "own:function")
        for kind in kinds:
            try:
                tree = SiteSettings(self.name, self.data, data_settings).applied_to({"data": {"name": kind}})
                make_section(RunSchema, tree)
            except ConfigError as error:
                errors.append(error)
            else:
                return
        raise errors[0]

    def start_config(self) -> Config:
        """Return the configuration under which the site connects, before it has the lead's."""
        local_settings = {
            key: value
            for key, value in self.values.items()
            if scope_of(key) in (Scope.LOCAL, Scope.OWN) and not key.startswith("data.")
        }
        return make_config(
            SiteSettings(self.name, None, local_settings).applied_to({"data": {"name": "files"}})
        )

    def applied_to(self, offered: Mapping[str, Any]) -> dict[str, Any]:
        """Return a copy of a nested configuration with these settings."""
        tree = deepcopy(dict(offered))
        for key in leaves(tree):
            # The site vouches for the functions and files in a value that it sets, so it sets all of it.
            names_code = ".args." in key or key == "evaluate.metrics"
            if names_code and any(site_key.startswith(f"{key}.") for site_key in self.values):
                put(tree, key, {})
        for key, value in self.values.items():
            # An empty mapping must not erase a section that the lead has filled.
            if value != {} or not _has_section(tree, key):
                set_key(tree, key.split("."), value)
        data = tree["data"]
        data["local"] = True
        if data["name"] in FILE_DATA:
            data["site"] = self.values.get("data.site", self.name)
            data["train"] = self.data or self.values.get("data.train")
        return tree

    def chosen(self, wanted: RunSchema) -> dict[str, Any]:
        """Return the leaves of ``wanted``, the result of :meth:`applied_to`, that these settings decide."""
        # A setting decides a leaf if the keys are equal, or one lies below the other. The final dots make the
        # comparison go by whole names.
        prefixes = [f"{key}." for key, value in self.values.items() if value != {} or not _is_section(key)]
        prefixes += ["data.train.", "data.site."]
        return {
            key: value
            for key, value in leaves(wanted.tree()).items()
            if any(f"{key}.".startswith(prefix) or prefix.startswith(f"{key}.") for prefix in prefixes)
        }


def _is_section(key: str) -> bool:
    return any(known.startswith(f"{key}.") for known in SCOPES)


def _has_section(tree: Mapping[str, Any], key: str) -> bool:
    return any(leaf_key.startswith(f"{key}.") for leaf_key in leaves(tree))


def _single_keys(key: str, value: Any) -> Iterator[tuple[str, Any]]:
    """Split a setting of a whole section into its keys, so that the lead's other keys stay."""
    if is_bare_name(key, value):
        yield f"{key}.name", value
    elif isinstance(value, dict) and value and (_is_section(key) or key.endswith(".args")):
        for name, inner in value.items():
            yield from _single_keys(f"{key}.{name}", inner)
    else:
        yield key, value


def _require_known(key: str) -> None:
    in_mapping = any(key.startswith(f"{mapping}.") for mapping in (*SCOPES, *_OPEN_SECTIONS))
    if not (key in SCOPES or in_mapping or _is_section(key)):
        raise ConfigError(f"{key}: unknown key{key_hint(Config, key) or did_you_mean(key, SCOPES)}")
