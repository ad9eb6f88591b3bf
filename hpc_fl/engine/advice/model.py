"""Notices about what the trial passes have shown of the model."""

from collections.abc import Iterator

from hpc_fl.config import Config
from hpc_fl.engine.assemble.placed_model import PlacedModel
from hpc_fl.engine.plan.training.loss import FIRST_IS_SCORED, output_width, takes_second_softmax
from hpc_fl.engine.trials.forward import TrialResult
from hpc_fl.engine.trials.probabilities import class_dims
from hpc_fl.errors import few
from hpc_fl.training.objectives.losses import Loss, NegativeLogLikelihood


def model_notices(placed: PlacedModel, loss: Loss) -> Iterator[str]:
    """Yield a sentence for each finding about the model that the user may not expect."""
    yield from placed.built.warnings
    if names := placed.built.findings.first_call:  # A run with noise makes up the batch of that call.
        yield (
            f"warning: the model sets {few(sorted(names))} in its first call, which must not see private "
            "rows. Existing tensors keep their initial values, and new ones come from made-up samples. To "
            "initialise them from data, call the model on public data in the function that builds it."
        )
    if frozen := placed.flat.changing_frozen:
        yield f"forward changes the frozen {few(list(frozen))}: each party keeps its own"
    yield from _output_notices(placed.config, placed.built.trial, loss)


def _output_notices(config: Config, trial: TrialResult, loss: Loss) -> Iterator[str]:
    """Yield a sentence if the scored outputs are no logits, or are one of several tensors that could be."""
    if loss.scores_probabilities:
        yield "the loss and the scores take the model's outputs as probabilities, which predict 1 above 0.5"
    elif isinstance(loss, NegativeLogLikelihood):
        yield "the model ends in a softmax, so the loss is -log p(label), without a second softmax"
    elif config.training.loss == "cross_entropy" and takes_second_softmax(trial, loss):
        yield (
            "warning: the model's outputs look like probabilities, and training.loss=cross_entropy applies a "
            "softmax to them again. Return logits."
        )
    if loss.classifies and any(class_dims(output, trial.targets) for output in trial.other_outputs):
        yield f"the scored tensor has {output_width(trial.outputs, loss)} outputs. {FIRST_IS_SCORED}"
