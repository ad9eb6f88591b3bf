"""The codes of the people whom a column of identifiers names."""

from hashlib import blake2b

import numpy as np

from hpc_fl.data.people import UNKNOWN, normalise_id
from hpc_fl.data.source import Int64Array
from hpc_fl.tables.readers.raw import RawColumn


def person_codes(ids: RawColumn) -> Int64Array:
    """Return a uniform code in [0, 2**63) for each row's identifier, or :data:`UNKNOWN` if it is missing."""
    ids = ids.as_text()
    hashes = b"".join(
        blake2b(normalise_id(word).encode(), digest_size=8, person=b"hpc_fl people").digest()
        for word in ids.words
    )
    codes = (np.frombuffer(hashes, "<u8") >> np.uint64(1)).astype(np.int64)
    # A missing cell has the index -1, which selects the appended UNKNOWN.
    row_codes: Int64Array = np.append(codes, UNKNOWN)[ids.values.astype(np.int64)]
    return row_codes
