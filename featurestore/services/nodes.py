"""Find the nodes that slow their pods down although no single neighbour is to blame.

A *slow* node takes longer for the same work, because of the hypervisor, the hardware or a process outside pods. An
*overcommitted* node is filled by many pods, none of which stands out. A *slow replica* is slower than its peers for
most of its life, for whatever reason.

A *map* has one value per node and window, shape (n_nodes, n_windows). *Slowness* is the excess of a log latency.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import numpy as np
import pandas as pd
from scipy import ndimage, optimize

from featurestore.array_types import Floats, Ints, Mask, Singles
from featurestore.services.exposure import Activity
from featurestore.services.panel import Panel
from featurestore.services.signals import SignalRows
from featurestore.services.types import POD_SD

#: A node is reported from this slowness on, if it lasts for this many seconds and this many windows.
_MIN_SLOWNESS, _MIN_PERIOD_S, _MIN_PERIOD_WINDOWS = 0.12, 600.0, 3
#: The slowness must also be this many standard deviations above that of healthy nodes.
_MIN_SLOWNESS_Z = 3.5
#: With a single service on a node, the other pods' log CPU usage must be this much higher, or this share be stolen.
_MIN_INFLATION, _MIN_STEAL = 0.1, 0.05
#: Crowding fades out between these shares of the largest workload in a node's CPU usage.
_DOMINANT_SHARES = (0.3, 0.5)
#: Crowding starts above this utilisation. The curve has this many steps, each of which needs this many windows.
_MIN_UTILISATION, _CROWDING_STEPS, _MIN_STEP_WINDOWS = 0.5, 16, 8
#: A replica is slow if its median slowness exceeds the first value, and its lower quartile the second.
_SLOW_REPLICA = (np.log(1.25), np.log(1.1))
#: `POD_SD` has the weight of this many replicas, and the estimate is at least this share of it.
_POD_SD_REPLICAS, _MIN_POD_SD_SHARE = 8, 0.5
_MAX_NAMES = 3
_DAY_S = 86_400


def compare_with_peers(panel: Panel, signals: Iterable[SignalRows]) -> pd.DataFrame:
    """Compare each row of the latency signals with the other replicas in its window.

    Returns:
        Indexed by panel row: the `workload`, `node`, `window` and `node_type` codes, the `slowness`, and whether
        there were peers (`has_peers`). Without them, the slowness is relative to the workload's median.
    """
    response = pd.concat([pd.Series(signal.response, signal.rows) for signal in signals])
    rows = pd.DataFrame(
        {name: getattr(panel, name)[response.index] for name in ("workload", "node", "window")}, response.index
    )
    replicas = response.groupby([rows["workload"], rows["window"]])
    count = replicas.transform("size")
    median = replicas.transform("median")
    # The median of two replicas lies halfway between them.
    slowness = (response - median) * np.where(count == 2, 2, 1)
    slowness = slowness.where(count > 1, response - response.groupby(rows["workload"]).transform("median"))
    return rows.assign(node_type=panel.node_classes[0][rows["node"]], slowness=slowness, has_peers=count > 1)


def estimate_pod_sd(peers: pd.DataFrame) -> float:
    """Return `WindowDesign.pod_sd`. It is never above `POD_SD`, so that no tenant's erratic pods hide a finding."""
    slowness = peers[peers["has_peers"]].groupby(["workload", "node"])["slowness"].median().abs()
    variance = np.nan_to_num(slowness.quantile(0.68)) ** 2
    pooled = np.average([variance, POD_SD**2], weights=[len(slowness), _POD_SD_REPLICAS])
    return float(np.clip(np.sqrt(pooled), _MIN_POD_SD_SHARE * POD_SD, POD_SD))


def estimate_crowding(panel: Panel, activity: Activity, peers: pd.DataFrame) -> Floats:
    """Return a map of the slowness that the total CPU usage of many pods explains.

    One increasing curve in the utilisation is fitted to the median service of all nodes. It is zero unless it reaches
    `_MIN_SLOWNESS`. If a node's capacity is unknown, the highest usage of any node of its type stands in for it.
    """
    usage = pd.Series(activity.cpu_cores).groupby([panel.cells(), panel.workload], sort=False).sum()
    total, largest = (_to_map(panel, usage.groupby(level=0).agg(how), 0.0) for how in ("sum", "max"))
    highest = pd.Series(total.max(axis=1)).groupby(panel.node_classes[0]).transform("max").to_numpy()
    utilisation = total / np.maximum(np.where(panel.node_cores > 0, panel.node_cores, highest), 1e-9)[:, None]
    diffuse = np.interp(largest / np.maximum(total, 1e-9), _DOMINANT_SHARES, (1.0, 0.0))

    by_type = peers.groupby(["workload", "node_type"])["slowness"]
    slowness = (peers["slowness"] - by_type.transform("median")).groupby(panel.cells(peers.index.to_numpy()))
    cells = pd.DataFrame({"slowness": _to_map(panel, slowness.median(), np.nan).ravel(), "load": utilisation.ravel()})
    cells = cells[(diffuse.ravel() > 0.5) & (cells["load"] > _MIN_UTILISATION)].dropna()
    if len(cells) < 2 * _MIN_STEP_WINDOWS:
        return np.zeros_like(total)
    by_step = cells.groupby(pd.cut(cells["load"], _CROWDING_STEPS, labels=False))
    steps = by_step.median().assign(windows=by_step.size()).query(f"windows >= {_MIN_STEP_WINDOWS}")
    curve = optimize.isotonic_regression(steps["slowness"], weights=steps["windows"]).x
    if len(curve) < 2 or curve[-1] - curve[0] < _MIN_SLOWNESS:
        return np.zeros_like(total)
    # The rare windows beyond the last step continue its slope.
    load = steps["load"].to_numpy()
    slope = (curve[-1] - curve[-2]) / np.diff(steps["load"])[-1]
    crowding: Floats = np.interp(utilisation, load, curve - curve[0]) + slope * np.maximum(utilisation - load[-1], 0)
    return crowding * diffuse


def find_slow_periods(panel: Panel, unexplained: Mapping[int, tuple[Ints, Singles, Singles]]) -> Floats:
    """Return a map of the slowness of slow nodes, which is zero at all other times.

    Args:
        panel: The windows.
        unexplained: For each service, its panel rows, their slowness against the other replicas that a first fit left
            unexplained, and the slowness that this fit attributed to neighbours and crowding.
    """
    rows, slowness, explained = (np.concatenate(parts) for parts in zip(*unexplained.values(), strict=True))
    values = pd.DataFrame({"slowness": slowness, "explained": explained})
    values -= values.groupby(panel.pod[rows]).transform("median")
    services = values.groupby([panel.cells(rows), panel.workload[rows]]).mean()
    by_service = services.groupby(level=0)
    node = _to_map(panel, by_service["slowness"].quantile(0.5, interpolation="lower"), np.nan)
    threshold = max(_MIN_SLOWNESS, _MIN_SLOWNESS_Z * 1.4826 * float(np.nanmedian(np.abs(node - np.nanmedian(node)))))
    # If the neighbours explain as much, the rest is probably an error in the size of their effect.
    node = np.nan_to_num(node * (node > _to_map(panel, by_service["explained"].mean(), 0.0)))
    is_slow = ndimage.median_filter(node, (1, 3)) > threshold

    others = np.flatnonzero((panel.total_requests[panel.workload] == 0) & (panel.usage[:, 0] > 0))
    cpu = pd.Series(np.log(panel.usage[others, 0]))
    inflation = (cpu - cpu.groupby(panel.pod[others]).transform("median")).groupby(panel.cells(others))
    is_stolen = _to_map(panel, pd.Series(panel.steal).groupby(panel.cells()).max(), 0.0) > _MIN_STEAL
    is_confirmed = (
        (_to_map(panel, by_service.size(), 0.0) > 1)
        | (_to_map(panel, inflation.quantile(0.5, interpolation="lower"), 0.0) > _MIN_INFLATION)
        | is_stolen
    )
    # A slow period hides the findings in it, so one tenant's services must not outvote all others on the node.
    is_confirmed &= is_stolen | (_measure_second_namespace(panel, services["slowness"]) > threshold / 4)
    result = np.zeros_like(node)
    for period in _find_periods(panel, is_slow):
        if is_confirmed[period].mean() > 0.5:
            result[period] = np.maximum(node[period], threshold)
    return result


def _measure_second_namespace(panel: Panel, slowness: "pd.Series[float]") -> Floats:
    """Return a map of the second slowest namespace's slowness, or infinity. `slowness` is by cell and workload."""
    cell, workload = (slowness.index.get_level_values(level).to_numpy() for level in (0, 1))
    namespace = np.unique([name.partition("/")[0] for name in panel.workloads], return_inverse=True)[1]
    ranked = slowness.groupby([cell, namespace[workload]]).max().droplevel(1).sort_values(ascending=False)
    return _to_map(panel, ranked[ranked.index.duplicated()].groupby(level=0).max(), np.inf)


def find_overcommitted_periods(panel: Panel, effects: Iterable[tuple[Ints, Singles]]) -> Floats:
    """Return a map of the slowness of overcommitted nodes, given each service's rows and effects of crowding."""
    rows, slowness = (np.concatenate(parts) for parts in zip(*effects, strict=True))
    node = _to_map(panel, pd.Series(slowness).groupby(panel.cells(rows)).mean(), 0.0)
    is_slow = node > _MIN_SLOWNESS
    # Usage fluctuates around the threshold, so the windows need not be consecutive.
    return np.where(is_slow & (is_slow.sum(axis=1, keepdims=True) >= _min_windows(panel)), node, 0.0)


def describe_periods(panel: Panel, cause: str, slowness: Floats) -> Iterator[dict[str, Any]]:
    """Yield a row of `NODE_CAUSES` for each node that has any slowness in a map."""
    row_slowness = slowness[panel.node, panel.window]
    affected = np.flatnonzero((row_slowness > 0) & (panel.requests > 0))
    periods: dict[int, list[tuple[float, float]]] = {}
    for nodes, windows in _find_periods(panel, ndimage.grey_closing(slowness, (1, 3)) > 0, min_windows=1):
        starts = panel.window_start[windows]
        periods.setdefault(nodes.start, []).append((np.nanmin(starts), np.nanmax(starts) + panel.window_s))
    for node in np.unique(panel.node[affected]).tolist():
        rows = affected[panel.node[affected] == node]
        steal = np.nan_to_num(panel.steal[rows]).mean()
        yield {
            "cause": cause,
            "node": panel.nodes[node],
            "victims": [panel.workloads[code] for code in np.unique(panel.workload[rows])],
            "periods": periods[node],
            "detail": f"{100 * steal:.0f} % of its CPU time was not available to pods" if steal > _MIN_STEAL else "",
            **_measure_loss(panel, rows, row_slowness[rows]),
        }


def describe_slow_replicas(panel: Panel, activity: Activity, peers: pd.DataFrame) -> Iterator[dict[str, Any]]:
    """Yield a row of `NODE_CAUSES` for each slow replica. Those that their node type explains share one row."""
    peers = peers[peers["has_peers"]]
    within_type = peers["slowness"] - peers.groupby(["workload", "node_type"])["slowness"].transform("median")
    by_replica = peers.assign(within_type=within_type).groupby(["workload", "node"])
    replicas = by_replica[["slowness", "within_type", "node_type"]].median()
    is_slow = (replicas["slowness"] > _SLOW_REPLICA[0]) & (by_replica["slowness"].quantile(0.25) > _SLOW_REPLICA[1])
    slow = replicas[is_slow & (by_replica.size() >= max(panel.n_windows // 5, _min_windows(panel)))].reset_index()
    has_types = peers.groupby("workload")["node_type"].nunique() > 1
    slow["by_type"] = (slow["within_type"] < _SLOW_REPLICA[1]) & has_types[slow["workload"]].to_numpy()
    slow["group"] = slow["node"].mask(slow["by_type"], -1 - slow["node_type"])
    for _, group in slow.groupby(["workload", "group"]):
        workload = group["workload"].iloc[0]
        nodes = group["node"].to_numpy()
        own = peers[peers["workload"] == workload]
        is_here = own["node"].isin(nodes).to_numpy()
        differences = []
        if group["by_type"].iloc[0]:
            differences.append(f"the node type is {panel.node_types[nodes[0]] or 'unknown'}")
        elif n_others := slow["node"].eq(nodes[0]).sum() - 1:
            differences.append(f"{n_others} more of the node's services {'is' if n_others == 1 else 'are'} slow too")
        if names := _find_distinct_neighbours(panel, activity, own.index.to_numpy(), is_here):
            differences.append(f"unlike most replicas, it runs next to {', '.join(names)}")
        rows = own.index.to_numpy()[is_here]
        starts = panel.window_start[panel.window[rows]]
        yield {
            "cause": "slow_replica",
            "node": ", ".join(panel.nodes[node] for node in nodes),
            "victims": [panel.workloads[workload]],
            "periods": [(starts.min(), starts.max() + panel.window_s)],
            "detail": "; ".join(differences) or "nothing in the data sets its node apart",
            **_measure_loss(panel, rows, np.full(len(rows), group["slowness"].mean())),
        }


def _find_distinct_neighbours(panel: Panel, activity: Activity, rows: Ints, is_here: Mask) -> list[str]:
    """Return the heaviest workloads that are nearly always next to some of a victim's rows, but not the others."""
    nearby = activity.measure_exposure(rows)
    here, elsewhere = (mask @ (nearby.pods > 0).astype(float) / max(mask.sum(), 1) for mask in (is_here, ~is_here))
    distinct = nearby.workload[(here > 0.8) & (elsewhere < 0.5) & activity.is_used[nearby.workload].any(axis=1)]
    heaviest = np.argsort(-np.nan_to_num(panel.busy_usage[distinct, 0]), kind="stable")[:_MAX_NAMES]
    return [panel.workloads[code] for code in distinct[heaviest]]


def _measure_loss(panel: Panel, rows: Ints, slowness: Floats) -> dict[str, float]:
    latency = panel.latency_sum[rows].astype(np.float64)
    undisturbed = float(latency @ np.exp(-slowness))
    lost = latency.sum() - undisturbed
    return {"slowdown": lost / undisturbed, "latency_cost_s_per_day": lost * _DAY_S / panel.observed_s}


def _find_periods(panel: Panel, is_slow: Mask, min_windows: int | None = None) -> list[tuple[slice, slice]]:
    """Return the node and the windows of each run of consecutive windows in a map that is long enough."""
    runs = ndimage.find_objects(ndimage.label(is_slow, [[0, 0, 0], [1, 1, 1], [0, 0, 0]])[0])
    return [run for run in runs if run[1].stop - run[1].start >= (min_windows or _min_windows(panel))]


def _min_windows(panel: Panel) -> int:
    return max(_MIN_PERIOD_WINDOWS, round(_MIN_PERIOD_S / panel.window_s))


def _to_map(panel: Panel, by_cell: "pd.Series[Any]", missing: float) -> Floats:
    """Convert values that are indexed by `Panel.cells` to a map."""
    values = np.full(len(panel.nodes) * panel.n_windows, missing)
    values[by_cell.index.to_numpy(np.int64)] = by_cell.to_numpy()
    return values.reshape(len(panel.nodes), panel.n_windows)
