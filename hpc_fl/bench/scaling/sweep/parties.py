"""The parties that ``train`` gives a configuration, and the settings with which a point has other ones."""

from dataclasses import dataclass, replace
from typing import Any, Self

from hpc_fl.config import Config, make_config
from hpc_fl.config.data import counts_parties, unset_division
from hpc_fl.data import Dataset, LocalData, as_dataset
from hpc_fl.data.pytorch.sources import collated_together
from hpc_fl.engine.assemble import make_dataset
from hpc_fl.engine.assemble.data.party_data import read_divided
from hpc_fl.errors import ConfigError, DataError


@dataclass(frozen=True)
class RunParties:
    """The division of a run's data, as ``train`` decides it.

    Attributes:
        config: The run's configuration, with the number of parties and the partition that the data decide.
        are_sites: Whether the parties are the data's own sites, files or groups.
        are_named: Whether ``from_torch`` got a data set for each party, so that no partition applies.
        mean_samples: The training samples of the mean party, or 0 if they cannot be counted.
        why_not_pooled: Why the samples cannot be divided among other parties, or "".
    """

    config: Config
    are_sites: bool = False
    are_named: bool = False
    mean_samples: int = 0
    why_not_pooled: str = ""

    @classmethod
    def read(cls, config: Config) -> Self:
        """Open the configured data, and return their division."""
        config, opened = read_divided(config)
        named = opened.named if isinstance(opened, LocalData) else None
        if named is not None:
            decided: dict[str, Any] = {"parties": len(named.names)}
            if "partition" in unset_division(config):
                decided["partition"] = make_config({"partition": "natural"}).partition
            config = config.model_copy(update=decided)

        are_named = named is not None
        are_sites = are_named or config.partition.name == "natural"
        try:
            samples = len(as_dataset(opened).train)
        except DataError as error:  # Streams can be timed as they are.
            return cls(config, are_sites, are_named, why_not_pooled=str(error))
        drawn: int | None = None if are_named else getattr(config.partition, "size", None)
        return cls(config, are_sites, are_named, drawn or max(1, samples // config.parties))

    def divided_among(self, parties: int) -> dict[str, Any]:
        """Return the settings that divide all samples among ``parties`` parties, for strong scaling."""
        if parties == self.config.parties:
            return {}
        settings = self._pooling() | {"parties": parties}
        # The partition natural can join sites, but not divide them.
        lacks_sites = parties > self.config.parties or counts_parties(self.config)
        if self.config.partition.name in ("natural", "file") and lacks_sites:
            settings["partition"] = "shuffle"
        return settings

    def drawn_by(self, parties: int) -> dict[str, Any]:
        """Return the settings of ``parties`` mean parties that all train in each round, for weak scaling."""
        partition = {"name": "sample", "size": self.mean_samples}
        return self._pooling() | {"parties": parties, "partition": partition, "cohort": "all"}

    def _pooling(self) -> dict[str, Any]:
        """Return the settings under which ``parties`` and ``partition`` apply, or raise ConfigError."""
        if self.why_not_pooled:
            raise ConfigError(self.why_not_pooled)
        if not self.are_named:
            return {}
        settings = self.config.tree()
        # The user's other functions may read the data's own arguments from ``run_config``.
        arguments = settings["data"].get("args", {}) | {"unpooled_settings": settings}
        function = {"name": f"{__name__}:{pooled.__name__}", "args": arguments}
        return {"data": settings["data"] | function}

    def __str__(self) -> str:
        count = self.config.parties
        noun = "party" if count == 1 else "parties"
        if self.are_sites:
            return f"{count:,} natural {noun}"
        return f"{count:,} {noun} of partition {self.config.partition.name}"


def pooled(unpooled_settings: dict[str, Any], **_: Any) -> Dataset:
    """Return the parties of a run with these settings as one data set. A point's job calls this by name."""
    dataset = make_dataset(make_config(unpooled_settings))
    train = collated_together(dataset.train)
    return replace(dataset, train=train, test=collated_together(dataset.test), party_test=None)
