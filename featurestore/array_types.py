"""Type aliases for NumPy arrays. This module imports only NumPy, so every layer may use it."""

from typing import Final, TypeAlias

import numpy as np
import numpy.typing as npt

Floats: TypeAlias = npt.NDArray[np.float64]
Singles: TypeAlias = npt.NDArray[np.float32]
Ints: TypeAlias = npt.NDArray[np.int64]
#: Indices into a list of names, such as functions or nodes. -1 means unknown.
Ids: TypeAlias = npt.NDArray[np.int32]
Counts: TypeAlias = npt.NDArray[np.uint16]
Hashes: TypeAlias = npt.NDArray[np.uint64]
Mask: TypeAlias = npt.NDArray[np.bool_]


#: Placeholder for the end time of an activation or pod that has not ended.
OPEN_END: Final = int(np.iinfo(np.int64).max)
