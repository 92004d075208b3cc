"""Looking up the operating system kernel that a node ran at a given time."""

import numpy as np
import pyarrow as pa

from featurestore.array_types import OPEN_END
from featurestore.functions.features.activation_arrays import OsKernels, build_os_kernels


def node_specs(*rows):
    names = ("node", "valid_from", "valid_to", "kernel")
    columns = dict(zip(names, map(list, zip(*rows, strict=True)), strict=True))
    time = pa.timestamp("us", tz="UTC")
    return pa.table(
        {
            "node": pa.array(columns["node"]),
            "valid_from": pa.array(columns["valid_from"], time),
            "valid_to": pa.array(columns["valid_to"], time),
            "kernel": pa.array(columns["kernel"], pa.string()),
        }
    )


def test_node_kernel_comes_from_the_specification_valid_at_the_time():
    table = node_specs(
        ("m", 10, 20, "a"), ("m", 20, None, "b"), ("n", 0, 30, "b"), ("n", 40, 50, None), ("n", 50, None, "c")
    )
    result = build_os_kernels(table.take([4, 1, 0, 3, 2]), pa.array(["m", "n"]))
    node, time = [0, 0, 0, 0, 0, 1, 1, 1, 1, -1], [9, 10, 19, 20, OPEN_END - 1, 29, 35, 45, 50, 15]
    kernels = [result.names[code] if code >= 0 else None for code in result.at(np.array(node), np.array(time))]
    assert kernels == [None, "a", "a", "b", "b", "b", None, None, "c", None]
    spans = {(0, 20): ("a", "b"), (20, 40): ("b",), (15, 21): ("a", "b"), (35, 41): (), (50, 60): ("b", "c")}
    assert {span: result.during(*span) for span in spans} == spans


def test_missing_kernel_data_means_unknown():
    nodes = pa.array(["m"])
    for table in (node_specs(("m", 0, None, None)), node_specs(("m", 0, None, "a")).drop_columns(["kernel"])):
        result = build_os_kernels(table, nodes)
        assert (result.names, result.during(0, 10)) == ((), ())
        assert result.at(np.array([0]), np.array([5])).tolist() == [-1]
    assert OsKernels().during(0, 1) == ()
