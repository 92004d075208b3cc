"""What a regression allows for besides the neighbours: the victim's own causes, and errors that last."""

import numpy as np

from featurestore.array_types import Floats, Ints, Singles
from featurestore.numeric.quantiles import sample_quantiles
from interference.windows.panel.panel import Panel
from interference.windows.types import Part

#: Errors are clustered in about this many blocks of time.
_BLOCKS = 24
#: A block has at least this many windows.
_MIN_BLOCK_WINDOWS = 3
#: Otherwise it lasts at most this long.
_MAX_BLOCK_S = 7_200.0


def build_own_covariates(panel: Panel, rows: Ints, own_io: Singles) -> dict[Part, Floats]:
    """Return the victim's own causes of slowness. Its CPU usage is not one, because interference increases it.

    `own_io` is the activity that counts as load besides the requests, shape (n, k).
    """
    rate = panel.request_rate[rows].astype(np.float64)
    if np.isfinite(rate).any():
        rate[np.isnan(rate)] = np.nanmean(rate)
    rate = np.nan_to_num(rate)
    busy_rate = max(float(sample_quantiles(rate, 0.9)), 1e-9)
    load = np.column_stack([rate / busy_rate, own_io])
    load[:, 1:] /= panel.presence[rows, None]
    throttled = np.nan_to_num(panel.throttled[rows].astype(np.float64))
    warm_up = panel.warm_up[rows, None].astype(np.float64)
    # Each cause gets several increasing curves, because the shape of its effect is unknown.
    load_curves = np.hstack([load, load**2])
    saturating = np.log1p(4 * throttled) / 2
    throttling_curves = np.column_stack([throttled, saturating, throttled**2])
    return {Part.OWN_LOAD: load_curves, Part.CPU_LIMIT: throttling_curves, Part.WARM_UP: warm_up ** [1, 3]}


def choose_block_length(panel: Panel) -> int:
    """Return `WindowDesign.windows_per_block`."""
    windows = min(panel.n_windows // _BLOCKS, int(_MAX_BLOCK_S / panel.window_s))
    return max(windows, _MIN_BLOCK_WINDOWS)
