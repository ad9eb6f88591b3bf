"""Chooses a run's features, and imports only those."""

from hpc_fl.config import Config
from hpc_fl.engine.addons.loader import IMPORTING
from hpc_fl.engine.plan.data.data_privacy import is_private
from hpc_fl.engine.session.feature import Feature


def choose_features(config: Config) -> list[Feature]:
    """Return the features that the configuration asks for. An elastic worker adds its own.

    Raises:
        ConfigError: If a feature does not suit the configuration.
    """
    features: list[Feature] = []
    if config.exchange.topology is not None:
        with IMPORTING:
            from hpc_fl.engine.features.gossip.feature import Gossip
        features.append(Gossip(config))
    if is_private(config) or config.exchange.secure is not None:
        with IMPORTING:
            from hpc_fl.engine.features.privacy.feature import Privacy
        features.append(Privacy())
    return features
