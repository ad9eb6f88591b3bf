"""Describes the folder from which transformers or PEFT loads a run's model.

Neither library is imported unless the model is one of theirs. Their ``save_pretrained`` would need the whole
model in one process at every checkpoint, and would write the weights a second time.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable, Mapping
from copy import copy, deepcopy
from dataclasses import replace
from functools import lru_cache, partial, reduce
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import torch
from torch import Tensor, nn

from hpc_fl.checkpoint.identity import ModelIdentity
from hpc_fl.checkpoint.pretrained import (
    ADAPTER,
    ADAPTER_CONFIG,
    ADAPTER_MODEL,
    COMPUTED,
    CONFIG,
    GENERATION_CONFIG,
    PretrainedFolder,
)
from hpc_fl.checkpoint.rearranged import Layout, layouts_of
from hpc_fl.checkpoint.split.whole_module import first_names
from hpc_fl.checkpoint.store import MODEL
from hpc_fl.errors import CheckpointError, few
from hpc_fl.models.compiled import uncompiled_name
from hpc_fl.training.evaluation.measure import evaluation_mode

LOAD_BY_HAND: Final = (
    "Build the model as your script does, and load the file of hpc-fl export with "
    "load_state_dict(..., strict=False)."
)
_PEFT_PREFIX: Final = "base_model.model."
"""What a ``PeftModel`` adds to the keys of its base model."""


def is_pretrained(module: nn.Module) -> bool:
    """Return whether the module, compiled or not, is a model of transformers or PEFT."""
    model = _uncompiled(module)
    transformers = sys.modules.get("transformers.modeling_utils")  # It is loaded with any of their models.
    return _is_peft(model) or isinstance(model, getattr(transformers, "PreTrainedModel", ()))


def has_adapters(module: nn.Module) -> bool:
    """Return whether the module is a ``PeftModel``, or a model to which transformers has added an adapter."""
    model = _uncompiled(module)
    return _is_peft(model) or bool(getattr(model, "_hf_peft_config_loaded", False))


def describe_pretrained(
    module: nn.Module, identity: ModelIdentity, state: Mapping[str, Tensor], stored: set[str]
) -> PretrainedFolder:
    """Describe the folder of a module for which :func:`is_pretrained` holds.

    Args:
        module: This rank's module, in which the layers of other ranks may be on the meta device.
        identity: Says which tensors the run changes.
        state: The whole model's ``state_dict``. Its tensors may be lazy, and are not read.
        stored: The keys of ``state`` that the run's files hold.

    Returns:
        The folder, or the obstacle if the folder would load another model.

    Raises:
        Exception: Whatever the libraries raise.
    """
    if has_adapters(module):
        with evaluation_mode(module), torch.no_grad():
            folder = _describe_adapters(module, identity, state, stored)
    else:
        folder = _describe_model(module, state, stored)
    origin = getattr(_uncompiled(module), "name_or_path", None)
    return replace(folder, base=str(Path(origin).resolve()) if origin and Path(origin).is_dir() else "")


def _uncompiled(module: nn.Module) -> Any:
    return getattr(module, "_orig_mod", module)


def _is_peft(model: nn.Module) -> bool:
    return isinstance(model, getattr(sys.modules.get("peft.peft_model"), "PeftModel", ()))


def _describe_model(module: nn.Module, state: Mapping[str, Tensor], stored: set[str]) -> PretrainedFolder:
    """Describe the folder of a model of transformers."""
    model = _uncompiled(module)
    if (quantizer := getattr(model, "hf_quantizer", None)) is not None and not quantizer.is_serializable():
        return PretrainedFolder(obstacle=f"transformers cannot save this quantised model. {LOAD_BY_HAND}")
    keys = [key for key, value in module.state_dict().items() if isinstance(value, Tensor)]
    if missing := [key for key in keys if key not in stored]:
        return PretrainedFolder(
            obstacle=f"the run's files leave out frozen weights ({few(missing, 3)}). {LOAD_BY_HAND}"
        )

    config = _configuration(model)
    sources = {uncompiled_name(key): key for key in keys}
    if differing := _differences(model, config, {key: state[source] for key, source in sources.items()}):
        return PretrainedFolder(
            obstacle=f"the model has other layers than its configuration builds ({few(differing, 3)}). "
            + LOAD_BY_HAND
        )

    texts = {}
    if model._auto_class is not None:  # The code of the model came with its weights.
        with TemporaryDirectory(prefix="hpc_fl-") as folder:
            import_module("transformers.dynamic_module_utils").custom_object_save(model, folder, config)
            texts = _read_texts(Path(folder))
    if model.can_generate():
        generation = copy(model.generation_config)
        generation.compile_config = None  # transformers does not store it either.
        texts[GENERATION_CONFIG] = generation.to_json_string()
        try:
            type(generation).from_dict(json.loads(texts[GENERATION_CONFIG]))
        except ValueError as error:
            return PretrainedFolder(
                obstacle=f"transformers refuses the model's generation_config ({error}). Pass that setting "
                f"to generate() instead. {LOAD_BY_HAND}"
            )
    texts[CONFIG] = config.to_json_string()
    return PretrainedFolder(texts, {MODEL: _published_layouts(module, state, sources)})


def _published_layouts(
    module: nn.Module, state: Mapping[str, Tensor], sources: dict[str, str]
) -> dict[str, Layout]:
    """Return the tensors that ``save_pretrained`` writes, which every release of transformers loads.

    In memory, a release may rename them, or fuse them as it does a mixture's experts. ``sources`` has the key
    in ``state`` of each of the model's keys.
    """
    model = _uncompiled(module)
    revert = partial(import_module("transformers.core_model_loading").revert_weight_conversion, model)

    def convert(keys: Iterable[str], tensors: dict[str, Tensor]) -> dict[str, Tensor]:
        return dict(revert({key: tensors[sources[key]] for key in keys}))

    layouts = layouts_of(partial(convert, sources), state)
    if layouts == sources:  # With its tied copies, this file also suits load_state_dict.
        return layouts

    names = first_names(model)
    omitted = set(model._keys_to_ignore_on_save or ())
    for copied, original in getattr(model, "all_tied_weights_keys", {}).items():
        if names.get(copied, copied) == names.get(original):
            omitted.add(copied)
    return layouts_of(partial(convert, [key for key in sources if key not in omitted]), state)


def _configuration(model: Any) -> Any:
    """Return a copy of the model's configuration that names its class and its present dtype."""
    config = deepcopy(model.config)
    config.architectures = [type(model).__name__]
    vars(config).pop("transformers_weights", None)  # It names the file that the model came from.

    # transformers loads all weights in one dtype, except those that the class keeps in float32.
    kept_wide = list(getattr(model, "_keep_in_fp32_modules_strict", None) or ())
    if model.dtype == torch.float16:
        kept_wide += model._keep_in_fp32_modules or ()
    dtypes = set()
    for name, parameter in model.named_parameters():
        is_float = parameter.is_floating_point() and parameter.element_size() > 1
        if is_float and not any(part in name for part in kept_wide):
            dtypes.add(parameter.dtype)
    # The widest dtype rounds no trained weight.
    config.dtype = reduce(torch.promote_types, dtypes) if dtypes else model.dtype
    for name in config.sub_configs:
        if (sub_config := getattr(config, name, None)) is not None:
            sub_config.dtype = config.dtype
    return config


def _differences(model: Any, config: Any, state: Mapping[str, Tensor]) -> list[str]:
    """Return the keys in which ``state`` differs from the model that ``config`` builds."""
    built = _built_shapes(model.__class__, config.__class__, config.to_json_string())
    if built is None:
        return []
    shapes = {key: tuple(tensor.shape) for key, tensor in state.items()}
    keys = shapes.keys() | built.keys()
    if getattr(model, "hf_quantizer", None) is not None:
        # A quantiser packs the frozen weights, and adds keys for their scales.
        parameters = model.named_parameters()
        keys = {uncompiled_name(name) for name, parameter in parameters if parameter.requires_grad}
    return sorted(key for key in keys if shapes.get(key) != built.get(key))


@lru_cache(maxsize=1)
def _built_shapes(model_class: Any, config_class: Any, text: str) -> dict[str, tuple[int, ...]] | None:
    """Return the shapes of a new model's ``state_dict``, or None if its class needs more than ``text``."""
    config = config_class.from_dict(json.loads(text))  # If this fails, so would from_pretrained.
    try:
        with torch.device("meta"):
            state = model_class(config).state_dict()
    except Exception:  # A probe that fails proves nothing.
        return None
    return {key: tuple(value.shape) for key, value in state.items() if isinstance(value, Tensor)}


def _describe_adapters(
    module: nn.Module, identity: ModelIdentity, state: Mapping[str, Tensor], stored: set[str]
) -> PretrainedFolder:
    """Describe a folder for each adapter, with the names that PEFT gives to them."""
    model = _uncompiled(module)
    keys_by_id = {id(value): key for key, value in module.state_dict(keep_vars=True).items()}
    prefix = "" if _is_peft(model) else _PEFT_PREFIX  # transformers has added the adapter itself.
    base_sources = {prefix + uncompiled_name(key): key for key in _base_keys_to_save(module, identity)}

    folder = PretrainedFolder()
    for adapter in model.peft_config:
        path = ADAPTER if adapter == "default" or len(model.peft_config) == 1 else f"{ADAPTER}/{adapter}"
        tensors, folder.texts[f"{path}/{ADAPTER_CONFIG}"] = _adapter_of(model, adapter)
        sources = {}
        for key, tensor in tensors.items():
            source = keys_by_id.get(id(tensor))
            if source is None:
                if tensor.is_meta:
                    raise CheckpointError(f"PEFT computes {key} from layers that are on another rank")
                source = f"{COMPUTED}{adapter}/{key}"
                folder.tensors[source] = tensor.detach()
            sources[prefix + uncompiled_name(key)] = source
        sources = base_sources | sources
        folder.weights[f"{path}/{ADAPTER_MODEL}"] = dict(sources)
        for source in sources.values():
            if source not in stored and source not in folder.tensors:
                folder.tensors[source] = state[source]
    return folder


def _base_keys_to_save(module: nn.Module, identity: ModelIdentity) -> list[str]:
    """Return the base model's keys that the run changes, such as BatchNorm's statistics, and its task head's.

    PEFT would not save these, but loads them from an adapter's file.
    """
    adapters = set(_uncompiled(module).peft_config)
    buffers = dict(module.named_buffers())
    head = _task_head(module)
    keys = []
    for key, name in first_names(module).items():
        changes = identity.is_trained(name) or (name in buffers and not identity.is_frozen(name))
        if (changes or name in head) and adapters.isdisjoint(name.split(".")):
            keys.append(key)
    return keys


def _task_head(module: nn.Module) -> set[str]:
    """Return the names of the task head's parameters, which loading may have initialised at random.

    The user cannot draw the run's random values again. A head that generates comes with the checkpoint.
    """
    model = _uncompiled(module)
    base = model.get_base_model() if _is_peft(model) else model
    if not is_pretrained(base) or base.can_generate():
        return set()
    head_ids = set(map(id, base.parameters())) - set(map(id, base.base_model.parameters()))
    if (embeddings := base.get_output_embeddings()) is not None:
        head_ids -= set(map(id, embeddings.parameters()))

    names = set()
    for name, parameter in module.named_parameters():
        # Quantised weights, in a subclass or in 8 bits, would not load without their scales.
        is_plain = type(parameter) is nn.Parameter and parameter.element_size() > 1
        is_replaced = "original_module" in name.split(".")  # by its copy in modules_to_save
        if id(parameter) in head_ids and parameter.is_floating_point() and is_plain and not is_replaced:
            names.add(name)
    return names


def _adapter_of(model: Any, adapter: str) -> tuple[dict[str, Tensor], str]:
    """Return the tensors and the configuration that PEFT saves for one adapter."""
    config = model.peft_config[adapter]
    base = model.get_base_model() if _is_peft(model) else model
    settings = dict(vars(config))
    try:
        tensors = import_module("peft").get_peft_model_state_dict(
            model, model.state_dict(keep_vars=True), adapter, save_embedding_layers=_is_resized(base)
        )
        saved = copy(config)
    finally:
        vars(config).update(settings)  # AdaLoRA rewrites its configuration, and the run may continue.

    saved.inference_mode = True
    saved.base_model_name_or_path = (
        saved.base_model_name_or_path or getattr(base, "name_or_path", None) or None
    )
    auto_mapping = None
    if saved.task_type is None:  # AutoPeftModel then needs the class of the base model.
        auto_mapping = {"base_model_class": type(base).__name__, "parent_library": type(base).__module__}
    with TemporaryDirectory(prefix="hpc_fl-") as folder:
        saved.save_pretrained(folder, auto_mapping_dict=auto_mapping)
        return tensors, _read_texts(Path(folder))[ADAPTER_CONFIG]


def _is_resized(base: Any) -> bool:
    """Return whether the vocabulary differs from the pretrained one. PEFT's own test would ask the Hub."""
    if not is_pretrained(base) or not base.name_or_path:
        return False
    try:
        original = type(base.config).from_pretrained(base.name_or_path, local_files_only=True)
        return bool(original.get_text_config().vocab_size != base.config.get_text_config().vocab_size)
    except OSError, ValueError, AttributeError:  # There is no such configuration here, or no vocabulary.
        return False


def _read_texts(folder: Path) -> dict[str, str]:
    files = [file for file in sorted(folder.rglob("*")) if file.is_file()]
    return {str(file.relative_to(folder)): file.read_text(encoding="utf-8") for file in files}
