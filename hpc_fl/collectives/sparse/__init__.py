"""Sparse allreduce of the elements that each rank selects, by the cheapest of several schemes.

============  =======================================================  =====================
``gather``    every rank sends to all                                  8k (P-1) bytes a rank
``doubling``  pairs exchange their sums, log2(P) times                 8 (k + 2k + 4k ...), at most 8K log2(P)
``split``     each rank adds up one part and sends the sum to all      (P-1)/P (8k + 8K)
``regions``   as split; of the sum, about the k largest                24k (P-1)/P
``bounded``   as split, in rows; of the sum, about the 6k largest      about 60k
============  =======================================================  =====================

K is the size of the union. The first three are exact and give the same sum, up to the order of adding. They
compress their indices, so they send fewer bytes than the formulas say. :mod:`.fixed` has ``bounded``, and the
forms of ``gather`` and ``split`` that stay on a GPU. :mod:`.choice` decides between them.
"""

from typing import TYPE_CHECKING

from hpc_fl.core.lazy import lazy_exports

if TYPE_CHECKING:
    from hpc_fl.collectives.sparse.sparse_sum import SCHEMES, SparseSum

__all__ = ["SCHEMES", "SparseSum"]

__getattr__, __dir__ = lazy_exports(__name__)
