"""SPL parsing: placement clauses, pools, whole programs, fusion and error positions."""

import pytest

from pipeline.errors import BadInput
from rules.hosts import spl_clauses, spl_program
from rules.hosts.job_parser import parse_job
from rules.hosts.model import Host, OperatorPlacement, Pool


def placement(text):
    return spl_clauses.parse_placement(text, "here")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('host("foo.watson.ibm.com")', Host(name="foo.watson.ibm.com")),
        ('host("10.4.40.83")', Host(name="10.4.40.83")),
        ("host(MyPool)", Host(pool="MyPool")),
        ("host(MyPool[5])", Host(pool="MyPool", index=5)),
        ("host( MyPool [ 5u ] )", Host(pool="MyPool", index=5)),
    ],
)
def test_the_variants_of_host(text, expected):
    assert placement(text) == OperatorPlacement(hosts=(expected,))


def test_every_clause_at_once_over_several_lines_with_comments():
    text = """config placement : hostColocation("a"), hostExlocation("b"), // why
        /* and
           more */ hostIsolation, partitionColocation("c"), partitionExlocation("d"),
        partitionIsolation, hostColocation("\\"quoted\\""), hostColocation("a");"""
    assert placement(text) == OperatorPlacement(
        colocations=("a", '"quoted"'),
        exlocations=("b",),
        isolated=True,
        partition_colocations=("c",),
        partition_exlocations=("d",),
        partition_isolated=True,
    )
    assert placement("") == OperatorPlacement()


TAGS = ("ib", "blue")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('createPool({size=10u, tags=["ib","blue"]}, Sys.Shared)', Pool("P", size=10, tags=TAGS)),
        ('createPool({size=10u, tags=["ib","blue"]}, Sys.Exclusive)', Pool("P", size=10, tags=TAGS, exclusive=True)),
        ("createPool({size=10u}, Sys.Shared)", Pool("P", size=10)),
        ("createPool({size=10u}, Sys.Exclusive)", Pool("P", size=10, exclusive=True)),
        ('createPool({tags=["ib","blue"]}, Sys.Shared)', Pool("P", tags=TAGS)),
        ("createPool(Sys.Shared)", Pool("P")),
        ('["foo", "bar"]', Pool("P", hosts=("foo", "bar"))),
        ('["10.8.5.6", "10.8.5.7"]', Pool("P", hosts=("10.8.5.6", "10.8.5.7"))),
    ],
)
def test_the_forms_of_pools(text, expected):
    assert spl_clauses.parse_pool("P", text, "here") == expected


@pytest.mark.parametrize(
    ("text", "where"),
    [
        ("hostColocation(together)", "line 1, column 16: expected a string, not 'together'"),
        ('hostColocation("a") hostIsolation', "line 1, column 21: expected ',' or the end"),
        ('hostIsolation,\n  hostTogether("a")', "line 2, column 3: expected one of host, hostColocation"),
        ('host("a', "line 1, column 6: a string is not closed"),
        ("host(P[x])", "line 1, column 8: expected a whole number"),
        ("host(P[1.5])", "line 1, column 8: expected a whole number"),
        ("hostIsolation, /* no end", "line 1, column 16: a comment is not closed"),
        ("hostIsolation,", "line 1, column 15: expected one of host, hostColocation"),
        ("host(P[0]", "line 1, column 10: expected ')', not the end"),
    ],
)
def test_an_error_in_a_clause_names_line_and_column(text, where):
    with pytest.raises(BadInput) as caught:
        placement(text)
    assert str(caught.value).startswith(f"here: {where}")


@pytest.mark.parametrize(
    ("text", "where"),
    [
        ("[]", "line 1, column 1: a pool must list at least one host"),
        ("createPool({size=0u}, Sys.Shared)", "line 1, column 18: the pool size must be at least 1"),
        ("createPool({size=1u, size=2u}, Sys.Shared)", "line 1, column 22: size is set twice"),
        ('createPool({tags=["1a"]}, Sys.Shared)', "line 1, column 18: tag '1a'"),
        ("createPool(Sys.Mine)", "line 1, column 16: expected Shared or Exclusive"),
        ("createPool({colour=1}, Sys.Shared)", "line 1, column 13: expected size or tags"),
        ('["a"] x', "line 1, column 7: expected the end"),
    ],
)
def test_an_error_in_a_pool_names_line_and_column(text, where):
    with pytest.raises(BadInput) as caught:
        spl_clauses.parse_pool("P", text, "here")
    assert str(caught.value).startswith(f"here: {where}")


SIX = """
namespace demo.spl;
use com.example::*;
public composite Main(output Out) {
  param expression<rstring> $name : "x";
  type Data = tuple<list<rstring> names, uint64 num>;
  graph
    @view(name = "v", port = Source)
    stream<list<rstring> names> Source = com.example::Beacon() {
      logic state : { mutable int32 config = 0; }
      param period : 0.1; iterations : 10u;
      output Source : names = ["a", "}"];
      config threadedPort : queue(Source, Sys.Wait); placement : host(P2[3]), hostColocation("a");
    }
    (stream<Data> Left; stream<Data> Right) as Split = Functor(Source) { }
    () as Sink = Custom(Left, Right) {
      logic onTuple Left : { println("config placement: nothing;"); }
      config placement : hostIsolation;
             restartable : true;
    }
  config hostPool:
    P1=createPool({size=10u, tags=["ib","blue"]}, Sys.Shared), //sized, tagged, shared
    P2=createPool({size=10u, tags=["ib","blue"]}, Sys.Exclusive), //sized, tagged, exclusive
    P4=createPool({size=10u}, Sys.Shared),
    P5=createPool({size=10u}, Sys.Exclusive),
    P3=createPool({tags=["ib","blue"]}, Sys.Shared),
    P6=createPool(Sys.Shared);
}
"""


def test_a_whole_program():
    operators, pools = spl_program.parse_program(SIX, "here")
    assert [operator.name for operator in operators] == ["Source", "Split", "Sink"]
    source, split, sink = (operator.placement for operator in operators)
    assert source == OperatorPlacement(hosts=(Host(pool="P2", index=3),), colocations=("a",))
    assert split == OperatorPlacement()
    assert sink == OperatorPlacement(isolated=True)
    assert list(pools) == ["P1", "P2", "P4", "P5", "P3", "P6"]
    assert [(pool.size, pool.tags, pool.exclusive) for pool in pools.values()] == [
        (10, TAGS, False), (10, TAGS, True), (10, (), False), (10, (), True), (None, TAGS, False), (None, (), False),
    ]  # fmt: skip


NESTED = """
composite Work(input In; output Out) {
  graph
    stream<T> Out = Functor(In) { config placement: hostExlocation("x"); }
    () as Log = Custom(In) { config placement: host("n2"); }
  config placement: hostColocation("inner");
}
composite Main {
  graph
    stream<T> Source = Beacon() { }
    stream<T> Comp = Work(Source) { config placement: host("n1"), partitionColocation("p"); }
    stream<T> Comp2 = Work(Source) { }
}
"""


def test_composites_are_expanded_and_members_inherit_their_placement():
    operators, _ = spl_program.parse_program(NESTED, "here")
    by_name = {operator.name: operator.placement for operator in operators}
    assert list(by_name) == ["Source", "Comp.Out", "Comp.Log", "Comp2.Out", "Comp2.Log"]
    assert by_name["Comp.Out"] == OperatorPlacement(
        hosts=(Host(name="n1"),), colocations=("inner",), exlocations=("x",), partition_colocations=("p",)
    )
    assert by_name["Comp.Log"].hosts == (Host(name="n2"),), "the innermost host wins"
    assert by_name["Comp2.Out"].hosts == ()


@pytest.mark.parametrize(
    ("text", "where"),
    [
        ("composite A { graph () as X = Op() { config placement: hostIsolation }", "line 1, column 70: expected ';'"),
        ("composite A { graph\n () = Op() {}\n}", "line 2, column 2: an operator without output needs a name"),
        (
            "composite A { graph\n @parallel(width=3)() as X = Op() {}\n}",
            "line 2, column 2: @parallel is not supported",
        ),
        (
            "composite A { graph () as X = B() {} }\ncomposite B { graph () as Y = A(){} }",
            "line 2, column 11: cannot identify",
        ),
        ("composite A { graph () as X = Op(){} () as X = Op(){} }", "line 1, column 11: two operators are named X"),
        ("composite A { graph () as X = Op() {", "line 1, column 36: the operator is not closed"),
        ("composite A { stream<T> X = Op() {} }", "line 1, column 15: expected one of param, type, graph, config"),
        ("composite A {", "line 1, column 13: composite A is not closed"),
        ("composite A { graph oops }", "line 1, column 21: expected an operator"),
        ("", "line 1, column 1: the program has no operators"),
        (
            'composite B { graph () as Y = Op() {} config hostPool: P = ["a"]; }\n'
            "composite A { graph () as X = B() {} }",
            "line 1, column 46: composite B defines pools",
        ),
    ],
)
def test_an_error_in_a_program_names_line_and_column(text, where):
    with pytest.raises(BadInput) as caught:
        spl_program.parse_program(text, "here")
    assert str(caught.value).startswith(f"here: {where}")


def test_recursive_composite_is_an_error():
    text = "composite Main { graph () as X = A() {} }\ncomposite A { graph () as Y = A() {} }"
    with pytest.raises(BadInput, match="line 2, column 11: composite A invokes itself"):
        spl_program.parse_program(text, "here")


def _operator(name, *tokens):
    placed = ", ".join(f'partitionColocation("{token}")' for token in tokens)
    return f"() as {name} = Op() {{ {f'config placement: {placed};' if placed else ''} }}"


def test_operators_sharing_a_partition_token_transitively_are_fused():
    spl = "\n".join(
        [_operator("A", "p"), _operator("B"), _operator("C", "q"), _operator("D", "p", "q"), _operator("E", "r")]
    )
    job = parse_job({"job": "ex", "spl": spl}, "job.yaml")
    assert [pe.operator_names for pe in job.pes] == [("A", "C", "D"), ("B",), ("E",)]
    assert [pe.id for pe in job.pes] == [0, 1, 2]


def test_explicit_pes_override_fusion_and_default_to_spl_placements():
    spl = 'stream<T> A = Op() { config placement: hostColocation("t"), partitionColocation("p"); }\n'
    spl += 'stream<T> B = Op() { config placement: partitionColocation("p"); }'
    pes = [{"id": "x", "operators": [{"name": "A"}]}, {"id": "y", "operators": [{"name": "B", "placement": ""}]}]
    job = parse_job({"job": "ex", "spl": spl, "pes": pes}, "job.yaml")
    assert [(pe.id, pe.operator_names, pe.colocations) for pe in job.pes] == [
        ("x", ("A",), ("t",)),
        ("y", ("B",), ()),
    ]


@pytest.mark.parametrize(
    ("document", "expected"),
    [
        ({"job": "ex"}, "job.yaml: pes: missing; set pes, spl or both"),
        ({"job": "two words", "pes": []}, "job.yaml: job: 'two words' is not a valid label value"),
        ({"job": "ex", "namespace": "A_b", "pes": []}, "job.yaml: namespace: 'A_b'"),
        ({"job": "ex", "scope": "cluster", "pes": []}, "job.yaml: scope: 'cluster' is not one of job, token"),
        ({"job": "ex", "pez": []}, "job.yaml: Object contains unknown field `pez`"),
        ({"job": "ex", "pes": [{"id": 0}, {"id": "0"}]}, "job.yaml: pes[1].id: '0' is used twice"),
        (
            {"job": "ex", "pes": [{"id": 0, "operators": [{"name": "A", "placement": "host(Nope)"}]}]},
            "job.yaml: pes[0]: operator A: host(Nope): no such pool",
        ),
        (
            {"job": "ex", "pes": [{"id": 0, "operators": [{"name": "A", "placement": "hostIsolatio"}]}]},
            "job.yaml: pes[0].operators[0].placement: line 1, column 1: expected one of",
        ),
        (
            {"job": "ex", "pes": [{"id": 0, "operators": [{"name": "A"}]}, {"id": 1, "operators": [{"name": "A"}]}]},
            "job.yaml: pes[1]: operator A is already in PE 0",
        ),
        ({"job": "ex", "hostPools": {"P": "createPool("}, "pes": []}, "job.yaml: hostPools.P: line 1, column 12"),
        (
            {"job": "ex", "spl": "() as A = Op() {}", "pes": []},
            "job.yaml: pes: operator A of the spl is not assigned to a PE",
        ),
        ({"job": "ex", "pes": [{"id": 0, "template": {"spec": {"affinity": 3}}}]}, "pes[0].template"),
        ([], "job.yaml: Expected `object`"),
    ],
)
def test_invalid_job_gives_one_line_naming_the_field(document, expected):
    with pytest.raises(BadInput) as caught:
        parse_job(document, "job.yaml")
    assert expected in str(caught.value)
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize("last", ["() as Z = F() {}", ""])
def test_exponential_expansion_is_an_error(last):
    """Forty composites, each of which invokes the next one twice."""
    text = "".join(
        f"composite C{at} {{ graph () as A = C{at + 1}() {{}} () as B = C{at + 1}() {{}} }}\n" for at in range(40)
    )
    with pytest.raises(BadInput, match=r"spl: line 1, column 11: composite C0 expands to more than 20000 operators"):
        spl_program.parse_program(f"{text} composite C40 {{ graph {last} }}", "spl")


def test_oversized_source_is_an_error():
    with pytest.raises(BadInput, match=r"^spl: longer than 1048576 characters$"):
        spl_program.parse_program(1024 * 1024 * "(" + ")", "spl")
