"""Assign a stream job's pods to nodes under its constraints, using the OR-Tools CP-SAT solver with a deadline.

It is not in `rules` because it reads the clock. A single worker and a fixed seed make it deterministic unless it
times out.
"""

import time
from collections.abc import Callable
from datetime import timedelta

from rules.hosts.assignment_search import ConstraintProblem, Solution, Solver
from rules.hosts.node_bitsets import iter_nodes


def make_solver(limit: timedelta, clock: Callable[[], float] = time.monotonic) -> Solver:
    """Return a function that assigns a stream job's pods to nodes with the CP-SAT constraint solver.

    All of its calls share one time limit, which starts at the first call.
    """
    deadline: list[float] = []

    def solve(problem: ConstraintProblem) -> Solution:
        if not deadline:
            deadline.append(clock() + limit.total_seconds())
        remaining = deadline[0] - clock()
        return _run_cp_sat(problem, remaining) if remaining > 0 else "undecided"

    return solve


def _run_cp_sat(problem: ConstraintProblem, seconds: float) -> Solution:
    from ortools.sat.python import cp_model  # takes half a second, and most jobs never need it

    if not all(problem.domains):
        return "impossible"
    model = cp_model.CpModel()
    variables = [
        model.new_int_var_from_domain(cp_model.Domain.from_values(list(iter_nodes(nodes))), f"v{index}")
        for index, nodes in enumerate(problem.domains)
    ]
    for different in problem.different:
        model.add_all_different([variables[member] for member in different])
    for variable_index, other in problem.equal:
        model.add(variables[variable_index] == variables[other])
    for variable_index, others in problem.one_of:
        choices = []
        for other in others:
            chosen = model.new_bool_var("")
            model.add(variables[variable_index] == variables[other]).only_enforce_if(chosen)
            choices.append(chosen)
        model.add_bool_or(choices)
    preferences = []
    for index, node in problem.preferred:
        if problem.domains[index] >> node & 1:
            model.add_hint(variables[index], node)
            satisfied = model.new_bool_var("")
            model.add(variables[index] == node).only_enforce_if(satisfied)
            preferences.append(satisfied)
    if preferences:
        model.maximize(sum(preferences))
    solver = cp_model.CpSolver()
    solver.parameters.num_workers = 1
    solver.parameters.random_seed = 0
    solver.parameters.max_time_in_seconds = seconds
    status = solver.solve(model)
    if status in (cp_model.OPTIMAL, cp_model.FEASIBLE):
        return tuple(int(solver.value(variable)) for variable in variables)
    return "impossible" if status == cp_model.INFEASIBLE else "undecided"
