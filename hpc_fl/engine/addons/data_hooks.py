"""The add-on's part in loading a run's data: tables, and the parties that sites open themselves."""

from typing import Any, Protocol

from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.config.data import Files
from hpc_fl.data.local import LocalData, Preprocessing
from hpc_fl.data.source import Array, Dataset
from hpc_fl.engine.addons.loader import load_sites
from hpc_fl.engine.parties.parties import Parties
from hpc_fl.engine.parties.stores import Stores
from hpc_fl.engine.plan.data.resume_info import ResumeInfo
from hpc_fl.engine.rundir import RunDir


class DataHooks(Protocol):
    """The functions of :mod:`hpc_fl.sites.data.hooks`."""

    def site_parties(
        self,
        config: Config,
        made: Dataset | LocalData,
        transport: Transport,
        stores: Stores,
        before: ResumeInfo,
        *,
        own_model: bool,
    ) -> Parties:
        """Build the parties of a run under ``data.local``. Every rank must call this."""

    def preprocess_tables(
        self,
        config: Config,
        made: Dataset | LocalData,
        transport: Transport,
        before: ResumeInfo,
        *,
        own_model: bool,
    ) -> tuple[Dataset | LocalData, Preprocessing | None]:
        """Return the preprocessed data, and their preprocessing if any. Every rank must call this."""

    def load_preprocessing(self, text: str) -> Preprocessing:
        """Read the preprocessing that a run folder stores."""

    def require_same_reading(self, first: RunDir, own: RunDir, config: Config) -> None:
        """Raise ConfigError if a resumed site has changed its settings for its tables."""

    def require_site_is_no_column(self, section: Files) -> None:
        """Raise DataError if ``data.site`` names a column of a training table."""

    def read_unlabelled(self, pattern: str, shape: tuple[int, ...], dtype: Any) -> Array:
        """Read the samples without targets in the files that match ``pattern``."""


def data_hooks() -> DataHooks:
    """Load the add-on's functions for data."""
    hooks: DataHooks = load_sites("data.hooks")
    return hooks
