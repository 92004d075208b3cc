"""Numba kernel of `concurrency`. It makes one pass over all start and end events."""

import numpy as np
import numpy.typing as npt

from featurestore.array_types import Floats, Ids, Ints, Singles
from featurestore.numeric.jit import jit

#: Kinds of events. An activation is counted from `START` to `END`, and its means are complete at `END`. A very short
#: activation has two events in place of `END`: it stops running at `SHORT_END`, and its means are complete at
#: `PADDED_END`.
START, END, PADDED_END, SHORT_END = range(4)


@jit
def sweep_events(
    time: Ints,
    kind: npt.NDArray[np.int8],
    event_function: Ids,
    activation: Ids,
    row_of_activation: Ids,
    victim: Ints,
    column_offsets: Ints,
    columns: npt.NDArray[np.uint32],
    value_offsets: Ints,
    running: Ints,
    intercept: Ints,
    slots: Ints,
    slot_of_row: Ints,
    free_slot: Ints,
    total: Floats,
    per_function: Singles,
) -> None:
    """Compute the mean cluster-wide concurrency during each queried activation.

    The integral of a function's concurrency is ``running * now + intercept``. At an activation's start, its start
    time, the total integral and the integrals of its columns are saved in a slot. At its end they are subtracted from
    the current integrals, and the slot is reused, so memory depends on how many activations run at once.

    Args:
        time: Time of each event, ascending, shape (n_events,).
        kind: Kind of each event.
        event_function: Function of each event.
        activation: Activation of each event.
        row_of_activation: Query row of each activation, or -1.
        victim: Victim of each query row.
        column_offsets: Boundaries of each victim's part of `columns`.
        columns: The functions to report, victim by victim.
        value_offsets: Start of each row's part of `per_function`.
        running: Work space of zeros, shape (n_functions,).
        intercept: Work space of zeros, shape (n_functions,).
        slots: Work space that is large enough to give every row a slot.
        slot_of_row: Work space, shape (n_rows,).
        free_slot: Head of each victim's list of free slots, initially -1.
        total: Output: mean concurrency of all functions together.
        per_function: Output: mean concurrency of each column.
    """
    total_running = total_intercept = slots_used = 0
    for event in range(len(time)):
        now = time[event] - time[0]
        row = row_of_activation[activation[event]]
        if row >= 0 and kind[event] != SHORT_END:
            owner = victim[row]
            own_columns = columns[column_offsets[owner] : column_offsets[owner + 1]]
            if kind[event] == START:
                if free_slot[owner] >= 0:
                    slot_of_row[row] = free_slot[owner]
                    free_slot[owner] = slots[free_slot[owner]]
                else:
                    slot_of_row[row] = slots_used
                    slots_used += 2 + len(own_columns)
            slot = slot_of_row[row]
            at_start = slots[slot + 2 :]
            if kind[event] == START:
                slots[slot] = now
                slots[slot + 1] = total_running * now + total_intercept
                for k in range(len(own_columns)):
                    at_start[k] = running[own_columns[k]] * now + intercept[own_columns[k]]
            else:
                length = now - slots[slot]
                total[row] = (total_running * now + total_intercept - slots[slot + 1]) / length
                means = per_function[value_offsets[row] :]
                scale = 1.0 / length
                for k in range(len(own_columns)):
                    means[k] = (running[own_columns[k]] * now + intercept[own_columns[k]] - at_start[k]) * scale
                slots[slot] = free_slot[owner]
                free_slot[owner] = slot
        if kind[event] != PADDED_END:
            step = 1 if kind[event] == START else -1
            running[event_function[event]] += step
            intercept[event_function[event]] -= step * now
            total_running += step
            total_intercept -= step * now
