"""DiLoCo for custom training loops: islands train apart, and average their changes every few steps.

An *island* is the ranks that train one model together. It takes *inner steps* with the script's optimiser.
Its *pseudo-gradient* is the difference between its own model and the *global model*, which is identical on
all islands. An *outer step* applies the islands' mean pseudo-gradient to the global model by SGD with
momentum. This is the schedule for ``every=6, fragments=2, delay=2``:

```text
after inner step   1     2     3     4     5     6     7     8     9     10    11
fragment 0         .     .     send ~~~~~~ apply .     .     .     send ~~~~~~ apply
fragment 1         .     .     .     .     .     send ~~~~~~ apply .     .     .
ElasticDiLoCo      .     .     .     .     commit            commit            commit
```

**Fragments.** The parameters are divided into consecutive groups of whole tensors, of about equal size. Each
is sent once in ``every`` steps: fragment i, from 0, first after step ``(i + 1) * every // fragments``.
Fragments therefore spread the traffic over time, and do not reduce it. One fragment without a delay is plain
DiLoCo.

**Delay.** A fragment's exchange is in flight (``~``) for ``delay`` inner steps, while the whole model keeps
training. The step that applies the fragment waits for the mean if necessary, so results never depend on the
network's speed. It takes the outer step on that fragment, and sets the island's values to
``blend * own + (1 - blend) * global``. With ``blend=0``, the fragment thus loses what it has learnt during
the delay. With ``local``, only the elements whose mean update is not zero are set.

**Temporary memory.** An outer step copies any parameter that is not contiguous. It copies the whole fragment
in :class:`ElasticDiLoCo`, or if an island's replicas differ, as under ``no_sync``.

**Roll call.** Before each send, all islands wait for each other in a small vote, even with a delay. They
learn from it whether an island is in ``finish()``, and whether parameters were frozen or unfrozen.

**Commits.** Only :class:`ElasticDiLoCo` commits: when a group of islands forms, and after each step that
applies a fragment or averages a frozen or unfrozen parameter. A commit is a copy in memory, not a checkpoint.
It holds the global model, the outer momentum and its correction, the steps at which fragments are due, and
each island's own error-feedback residuals. It does not wait for exchanges in flight. Each island instead
keeps their pseudo-gradients in its *journal*.

```text
step()   exchange --> outer step --> commit --> return
             |             |            |
             +--- fault ---+------------+--> regroup --> restore the last commit --> send again
```

Only the outer state is rolled back, so survivors lose no inner steps. If an island dies in step 7 above, the
others restore the commit of step 5, send fragment 1's pseudo-gradients of step 6 again from their journals,
and apply the new mean after step 8. A new island starts from the committed global model.

| Modules, in reading order | Job |
|---|---|
| ``optimizer`` | :class:`DiLoCo` and its options |
| ``outer_loop``, ``state``, ``words`` | The loop that FedAvg shares, its saved state, and its wording |
| ``island``, ``local_shard``, ``across_islands`` | This rank's island, part of the model, and peers |
| ``streams``, ``exchange`` | Sending and applying, on the schedule of :mod:`hpc_fl.strategies.streams` |
| ``correction``, ``local_work`` | The momentum under error feedback, and the inner steps it depends on |
| ``step_watch``, ``start`` | Observing the inner optimisers, and weights that are loaded before them |
| ``frozen``, ``repair`` | Frozen parameters that change, and the recovery from a NaN |
| ``phases`` | Advancing a delayed exchange on a process group, without a thread |
| ``votes``, ``trained_parameters`` | The roll call, and the parameters to synchronise |
| ``elastic``, ``journal`` | :class:`ElasticDiLoCo`: commits and recovery |

Douillard et al.: DiLoCo: Distributed Low-Communication Training of Language Models, 2023; Douillard, Donchev,
Rush et al.: Streaming DiLoCo with overlapping communication, 2025.
"""

from typing import TYPE_CHECKING

from hpc_fl.core.lazy import lazy_exports

if TYPE_CHECKING:
    from hpc_fl.optimizers.diloco.elastic import ElasticDiLoCo
    from hpc_fl.optimizers.diloco.optimizer import DiLoCo

__all__ = ["DiLoCo", "ElasticDiLoCo"]

__getattr__, __dir__ = lazy_exports(__name__)
