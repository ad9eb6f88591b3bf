"""Finds the parts of a model that bypass the codec, which :mod:`hpc_fl.exchange.exact_rows` sends."""

from torch import nn

from hpc_fl.config import Config
from hpc_fl.core.flat import personal_names
from hpc_fl.engine.assemble.parts import personal_patterns


def padding_rows(config: Config, module: nn.Module) -> dict[str, int]:
    """Return each embedding's ``padding_idx`` by parameter name, if the codec would disturb that row."""
    if not config.exchange.codec.rotates or config.exchange.noise is not None:  # Noise covers every row.
        return {}
    layers = dict(module.named_modules(remove_duplicate=False))
    rows = {}
    for name, parameter in _shared_parameters(config, module).items():
        owner = layers.get(name.rpartition(".")[0])
        if not isinstance(owner, nn.Embedding | nn.EmbeddingBag) or owner.padding_idx is None:
            continue
        if parameter.dim() == 2 and owner.padding_idx < len(parameter):
            rows[name] = owner.padding_idx
    return rows


def _shared_parameters(config: Config, module: nn.Module) -> dict[str, nn.Parameter]:
    personal = personal_names(personal_patterns(config), module)
    return {
        name: one for name, one in module.named_parameters() if one.requires_grad and name not in personal
    }
