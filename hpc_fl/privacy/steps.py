from hpc_fl.privacy.dp_sgd import PrivateBackward
from hpc_fl.privacy.per_sample import samples_at_once

__all__ = ["PrivateBackward", "samples_at_once"]
