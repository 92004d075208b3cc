"""JIT kernel for the means of a step function over many intervals."""

from featurestore.array_types import Floats, Ints
from featurestore.numeric.jit import jit


@jit
def fill_means(times: Ints, slope: Ints, intercept: Ints, start: Ints, end: Ints, scale: int, out: Floats) -> None:
    """Write the mean over each interval, divided by `scale`. This is fastest if the intervals are nearly sorted.

    The integral is the line ``slope[i] * time + intercept[i]`` from ``times[i - 1]`` to ``times[i]``.
    """
    step = 0
    for row in range(len(start)):
        area = 0
        for time, sign in ((start[row], -1), (end[row], 1)):
            # Widen a range around the last step until it contains the time, and then bisect it.
            stop = step
            width = 1
            while step > 0 and time < times[step - 1]:
                stop = step - 1
                step = max(step - width, 0)
                width *= 2
            while stop < len(times) and time >= times[stop]:
                step = stop + 1
                stop = min(stop + width, len(times))
                width *= 2
            while step < stop:
                middle = (step + stop) // 2
                if times[middle] <= time:
                    step = middle + 1
                else:
                    stop = middle
            area += sign * (slope[step] * time + intercept[step])
        out[row] = area / (max(end[row] - start[row], 1) * scale)
