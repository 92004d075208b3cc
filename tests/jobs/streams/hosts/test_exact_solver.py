"""The exact solver, checked against exhaustive enumeration of small problems."""

from datetime import timedelta
from itertools import product

from hypothesis import given, settings
from hypothesis import strategies as st

from jobs.streams.hosts.cp_sat_solver import make_solver
from rules.hosts.assignment_search import ConstraintProblem
from rules.hosts.node_bitsets import iter_nodes

TIME_LIMIT = timedelta(seconds=30)


def meets(problem, values):
    return (
        all(problem.domains[at] >> value & 1 for at, value in enumerate(values))
        and all(len({values[variable] for variable in group}) == len(group) for group in problem.different)
        and all(values[one] == values[other] for one, other in problem.equal)
        and all(values[one] in [values[variable] for variable in others] for one, others in problem.one_of)
    )


numbers = st.integers(0, 3)
pairs = st.tuples(numbers, numbers).filter(lambda pair: pair[0] != pair[1])
groups = st.lists(numbers, min_size=2, max_size=4, unique=True).map(tuple)


@settings(max_examples=30, deadline=None)
@given(
    st.lists(st.integers(0, 15), min_size=4, max_size=4),
    st.lists(groups, max_size=3),
    st.lists(pairs, max_size=1),
    st.lists(st.tuples(numbers, groups), max_size=1),
    st.lists(st.tuples(numbers, numbers), max_size=3),
)
def test_finds_an_optimal_solution_whenever_one_exists(domains, different, equal, one_of, wanted):
    problem = ConstraintProblem(
        tuple(domains), tuple(different), tuple(equal), tuple(one_of), tuple(dict(wanted).items())
    )
    solutions = [node for node in product(*(list(iter_nodes(nodes)) for nodes in domains)) if meets(problem, node)]
    answer = make_solver(TIME_LIMIT)(problem)
    if not solutions:
        assert answer == "impossible"
        return
    assert answer in solutions
    score = {solution: sum(solution[at] == node for at, node in problem.preferred) for solution in solutions}
    assert score[answer] == max(score.values())


def test_timeout_is_undecided():
    clock = iter([0.0, 5.0])
    assert (
        make_solver(timedelta(seconds=1), lambda: next(clock))(ConstraintProblem((1,), (), (), (), ())) == "undecided"
    )


def test_solver_is_deterministic():
    problem = ConstraintProblem(tuple([2**30 - 1] * 20), (tuple(range(20)),), (), (), ())
    assert make_solver(TIME_LIMIT)(problem) == make_solver(TIME_LIMIT)(problem)
