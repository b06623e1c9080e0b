"""The convergence checkers, which compare replicas by their final reads and by their digests."""

from kvbus.testing import History, Operation, convergence, digests_converged
from tests.unit.testing.set_notation import set_history


def test_nodes_with_equal_final_reads_have_converged() -> None:
    verdict = convergence(set_history("8 read* x,y 5 6 n1\n 9 read* y,x 5 6 n2\n 9 read* x,y 7 8 n3"))
    assert verdict.ok is True
    assert verdict.reason == "all nodes agree on 1 key, in 3 final reads"


def test_diverged_nodes_are_reported_with_their_extra_values() -> None:
    verdict = convergence(set_history("8 read* x,y,z 5 6 n1\n 9 read* z 5 6 n2\n 9 read* z,y 7 8 n3"))
    assert verdict.ok is False
    assert verdict.reason == (
        '1 of 1 keys differ between nodes: key "s": n1 has "x", "y"; n2 has nothing; n3 has "y", '
        "in addition to 1 shared value"
    )


def test_a_node_that_changes_between_its_final_reads_has_not_converged() -> None:
    text = "8 read* x 5 6 n1\n 9 read* - 5 6 n2\n 9 read* x 7 8 n2"
    assert convergence(set_history(text)).ok is False


def test_siblings_in_another_order_are_the_same() -> None:
    gets = [
        Operation(client=1, op="get", key="k", start=0, end=1, outcome="ok", found=found, node=node, final=True)
        for node, found in (("n1", ("a", "b")), ("n2", ("b", "a")))
    ]
    assert convergence(History(tuple(gets))).ok is True


def test_non_final_reads_are_ignored() -> None:
    text = "8 read x 1 2 n1\n 8 read* x,y 5 6 n1\n 9 read* x,y 5 6 n2\n 9 read - 7 8 n2"
    assert convergence(set_history(text)).ok is True


def test_unanswered_final_read_is_undecided() -> None:
    verdict = convergence(set_history("8 read* x 5 6 n1\n 9 read* x 5 6 n2\n 9 !read* 5 6 n3"))
    assert verdict.ok is None
    assert verdict.reason == 'final reads had no answer: n3 for key "s"; read again when the nodes are back'


def test_successful_retry_of_a_final_read_counts() -> None:
    assert convergence(set_history("8 read* x 5 6 n1\n 9 !read* 5 6 n2\n 9 read* x 7 8 n2")).ok is True


def test_single_node_is_undecided() -> None:
    verdict = convergence(set_history("8 read* x 5 6 n1\n 9 read* x 7 8 n1"))
    assert (verdict.ok, verdict.judged) == (None, 0)


def test_only_diverged_keys_are_reported() -> None:
    text = "\n".join(f"k{n}: 8 read* x 5 6 n1\n k{n}: 8 read* {'x' if n else 'y'} 5 6 n2" for n in range(5))
    verdict = convergence(set_history(text))
    assert verdict.reason == '1 of 5 keys differ between nodes: key "k0": n1 has "x"; n2 has "y"'


def test_equal_digests_have_converged() -> None:
    verdict = digests_converged({"n1": {0: 7, 1: 8}, "n2": {0: 7, 2: 9}, "n3": {1: 8, 2: 9}})
    assert verdict.ok is True
    assert verdict.reason == "all replicas agree on 3 partitions"


def test_differing_digests_are_reported_by_partition_and_node() -> None:
    verdict = digests_converged({"n1": {0: b"a", 1: b"x"}, "n2": {0: b"b", 1: b"x"}, "n3": {0: b"a", 1: b"y"}})
    assert verdict.ok is False
    assert verdict.reason == "2 of 2 partitions differ: partition 0: n1=n3 ≠ n2 and 1 more"
    assert verdict.details == ("partition 0: n1=n3 ≠ n2", "partition 1: n1=n2 ≠ n3")


def test_digests_without_a_second_replica_are_undecided() -> None:
    verdict = digests_converged({"n1": {0: 7}, "n2": {1: 7}})
    assert (verdict.ok, verdict.judged) == (None, 0)
