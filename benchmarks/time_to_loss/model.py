"""The pretrained text encoder, with a linear classifier on its mean token embedding."""

from collections.abc import Sequence
from copy import deepcopy
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, nn

from benchmarks.time_to_loss.glosses import CLASSES, Row
from hpc_fl.errors import HpcFlError, ModelError

MODEL_FILES: Final = ("config.json", "model.safetensors", "tokenizer.json")


def model_folder(name: str, kind: str = "a BERT-like model") -> Path:
    """Return the folder ``name``, or download the model of that name from the Hugging Face hub.

    ``kind`` tells the reader of an error message which models the benchmark takes.

    Raises:
        HpcFlError: If transformers is not installed.
        ModelError: If the model cannot be downloaded, or lacks one of ``MODEL_FILES``.
    """
    if find_spec("transformers") is None:
        raise HpcFlError(
            'The benchmark time_to_loss needs the package transformers: pip install "transformers>=5"'
        )
    advice = f"Set model= to {kind} on the hub, or to a folder with {', '.join(MODEL_FILES)}."
    folder = Path(name)
    if not folder.is_dir():
        try:
            hub = import_module("huggingface_hub")
            folder = Path(hub.snapshot_download(name, allow_patterns=list(MODEL_FILES)))
        except (OSError, ValueError) as error:
            reason = str(error).strip().partition("\n")[0]
            message = f"model: {name!r} is no folder and cannot be downloaded ({reason}). {advice}"
            raise ModelError(message) from None
    if missing := [file for file in MODEL_FILES if not (folder / file).is_file()]:
        raise ModelError(f"model: {name!r} has no {missing[0]}. {advice}")
    return folder.resolve()


class Batch(NamedTuple):
    """Token ids (rows, tokens), their padding mask (rows, tokens), and labels (rows,)."""

    ids: Tensor
    mask: Tensor
    labels: Tensor


class Classifier(nn.Module):
    """An encoder and a linear head. The head starts at zero, so all ranks start equal without a broadcast."""

    def __init__(self, encoder: Any) -> None:
        super().__init__()
        self.encoder = encoder
        self.head = nn.Linear(encoder.config.hidden_size, CLASSES, bias=False)
        nn.init.zeros_(self.head.weight)

    def forward(self, ids: Tensor, mask: Tensor, labels: Tensor) -> Tensor:
        """Return the mean cross-entropy of a batch, in nats."""
        states = self.encoder(input_ids=ids, attention_mask=mask).last_hidden_state
        # The mean of the states (rows, tokens, width) over the tokens that are not padding.
        pooled = (states * mask[..., None]).sum(1) / mask.sum(1, keepdim=True)
        return nn.functional.cross_entropy(self.head(pooled), labels)


class Pretrained:
    """The model and tokenizer in ``folder``. Texts are cut or padded to ``tokens`` tokens."""

    def __init__(self, folder: Path, tokens: int) -> None:
        encoder = import_module("transformers").AutoModel.from_pretrained(folder, dtype=torch.float32)
        encoder.pooler = None  # The loss does not use it, so it would get no gradient.
        self._model = Classifier(encoder).eval()  # Evaluation mode turns dropout off.
        self._tokenizer = import_module("tokenizers").Tokenizer.from_file(str(folder / "tokenizer.json"))
        self._tokenizer.enable_truncation(tokens)
        self._tokenizer.enable_padding(length=tokens, pad_id=encoder.config.pad_token_id or 0)

    def copy(self) -> Classifier:
        """Return a new model with the pretrained weights."""
        return deepcopy(self._model)

    def batches(self, rows: Sequence[Row], size: int) -> list[Batch]:
        """Tokenise rows, and cut them into batches of at most ``size``."""
        encoded = [self._tokenizer.encode(row.text) for row in rows]
        ids = [encoding.ids for encoding in encoded]
        masks = [encoding.attention_mask for encoding in encoded]
        labels = [row.label for row in rows]
        columns = [torch.tensor(values) for values in (ids, masks, labels)]
        return [
            Batch(*(column[start : start + size] for column in columns))
            for start in range(0, len(rows), size)
        ]
