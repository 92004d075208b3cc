"""JIT kernel for the means of a step function over many intervals."""

from featurestore.array_types import Ints
from featurestore.numeric.jit import jit


@jit
def add_integral(times: Ints, slope: Ints, intercept: Ints, at: Ints, sign: int, out: Ints) -> None:
    """Add `sign` times the integral up to each time in `at`, which is fastest if these are nearly sorted.

    The integral is the line ``slope[i] * time + intercept[i]`` from ``times[i - 1]`` to ``times[i]``.
    """
    step = 0
    for row in range(len(at)):
        time = at[row]
        if (step > 0 and time < times[step - 1]) or (step < len(times) and time >= times[step]):
            step = 0
            stop = len(times)
            while step < stop:
                middle = (step + stop) // 2
                if times[middle] <= time:
                    step = middle + 1
                else:
                    stop = middle
        out[row] += sign * (slope[step] * time + intercept[step])
