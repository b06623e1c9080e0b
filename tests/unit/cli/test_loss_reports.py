"""What replies, findings and ``kvbus accept-loss`` say about the losses in a topology document."""

import json
from contextlib import contextmanager
from dataclasses import replace
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from kvbus.cli.cluster import accept_loss
from kvbus.cli.connection import node_views
from kvbus.cli.main import app
from kvbus.cli.output import print_error
from kvbus.cli.status.findings import findings
from kvbus.cli.status.losses import ClusterLosses
from kvbus.cli.status.survey import NodeReport, Survey
from kvbus.core.topology import Topology
from kvbus.core.topology.loss_report import LossReport
from kvbus.core.topology.losses import NO_LOSSES, GroupLoss, Losses, Outcome
from kvbus.core.topology.member import Member, MemberHealth
from kvbus.errors import BadRequest, NoQuorum

NAMES = ("n1", "n2", "n3")
AP = {"mode": "ap", "n": 3, "r": 2, "w": 2, "availability": "always"}
KEYSPACES = {"default": AP, "bank": {"mode": "cp"}, "locks": {"mode": "cp"}}
LOST = Losses(
    groups={2: GroupLoss(Outcome.LOST, 4, {1: "b"}), 6: GroupLoss(Outcome.LOST, 4, {1: "b", 2: "c"})},
    partitions=frozenset({2, 5}),
    emptied={2: "c"},
    epoch=4,
)
INCOMPLETE = Losses(groups={0: GroupLoss(Outcome.INCOMPLETE, 4, {0: "a", 1: "b"})}, epoch=4)
MINORITY = Losses(groups={2: GroupLoss(Outcome.LOST, 4, {1: "b", 2: "c"}, position=(3, 200))}, epoch=4)
AWAITING = {"ap_filling": 1, "ap_awaits_loss_record": 1}
WEAKENED = Losses(weakened=frozenset({0, 5, 6, 7}), weakened_by={1: "b", 2: "c"}, epoch=4)
ENDED = Losses(groups={0: GroupLoss(Outcome.RETURNED, 5, {0: "a"}), 2: GroupLoss(Outcome.ACCEPTED, 5, {})}, epoch=4)


def topology_with(losses, partitions=8):
    members = [Member(name=name, peer=name, gossip=name, client=f"tcp://{name}:1") for name in NAMES]
    table = [NAMES] * partitions
    topology = Topology(epoch=1, members=members, partitions=partitions, replicas=3, table=table, raft_groups=4)
    topology.update(replace(topology.state, epoch=5, losses=losses))
    return topology


def survey_with(losses, *, stats=None, silent=(), leaderless=(), partitions=8, again=(), refusal=None):
    topology = topology_with(losses, partitions)
    reply = topology.document(dict.fromkeys(range(3), "up"), dict.fromkeys(range(3), MemberHealth("up", ())), {})
    without_leader = {*topology.loss_report().refused, *leaderless}
    reply["leaders"] = [None if each in without_leader else 0 for each in range(partitions)]
    members, hello = node_views(reply, "tcp://n1:1"), {"cluster": "kv", "keyspaces": KEYSPACES}
    reports = {
        name: NodeReport(
            {"node": name, **(refusal or {})}, reply, {"has_data_again": name in again, **(stats or {})}, members
        )
        for name in NAMES
    }
    return Survey("n1", hello, reply, members, reports | dict.fromkeys(silent, NodeReport()))


def test_a_cluster_without_a_loss_reports_none():
    survey = survey_with(NO_LOSSES)
    assert "losses" not in survey.topology
    assert findings(survey) == []


def test_the_reply_lists_every_partition_of_a_lost_group():
    report = LossReport.from_reply(survey_with(LOST).topology)
    assert report == LossReport(4, [2, 3, 6, 7], [2, 5], ["n2", "n3"], [], [], [], [])
    assert report.stats() == {"lost_partitions": 5, "incomplete_partitions": 0}


def test_lost_data_is_one_finding_that_advises_the_volumes_first():
    (finding,) = findings(survey_with(LOST))
    assert finding == (
        "data",
        "kv",
        "data is lost: about 50% of the keys of bank, locks (requests for them are refused) and about 25% of the keys "
        "of default (they can read as missing), because n2, n3 started without their data; if their original "
        "volumes still exist, restart these nodes one at a time with them mounted, and wait until each is ready; then "
        "run kvbus accept-loss (see docs/operations/recovery.md)",
    )


@pytest.mark.parametrize(("count", "share"), [(1, "about 1% of"), (511, "about 99% of"), (512, "all keys of")])
def test_a_share_is_rounded_neither_to_nothing_nor_to_everything(count, share):
    losses = Losses(partitions=frozenset(range(count)), emptied={0: "a"}, epoch=4)
    assert findings(survey_with(losses, partitions=512))[0].message.startswith(f"data is lost: {share} ")


def test_no_other_finding_advises_giving_data_up_while_data_is_lost():
    blocked = {"ap_filling": 1, "ap_rebuild_blocked_by_n3": 1}
    for survey in (survey_with(LOST, stats=blocked), survey_with(LOST, silent=("n2", "n3"), leaderless=[0])):
        messages = [each.message for each in findings(survey)]
        assert len(messages) > 1
        assert not [each for each in messages if "empty data directory" in each or "--cl one" in each]


def test_members_of_a_lost_group_are_not_said_to_recover_by_themselves():
    assert [each.name for each in findings(survey_with(LOST, stats={"cp_learners": 1}))] == ["kv", "n1"]


@pytest.mark.parametrize(
    ("losses", "text", "count"),
    [
        (INCOMPLETE, "25% of the keys of bank, locks (they have continued from a minority", 2),
        (WEAKENED, "50% of the keys of default (they are degraded", 4),
    ],
)
def test_keys_that_are_served_from_a_minority_are_lost_data_too(losses, text, count):
    survey = survey_with(losses)
    (finding,) = findings(survey)
    assert finding.message.startswith(f"data may be lost: about {text}")
    assert survey.losses.stats() == {"lost_partitions": count, "incomplete_partitions": count}


def test_finding_follows_the_volumes_that_return():
    losses = Losses(partitions=frozenset({2}), emptied={1: "b", 2: "c"}, epoch=4)
    some, every = (findings(survey_with(losses, again=names))[0].message for names in (["n2"], ["n2", "n3"]))
    assert some.startswith("data may be lost")
    assert "have data again: n2 (" in some
    assert "these do not: n3; if their original volumes still exist" in some
    assert every.endswith(
        "older snapshot); if these are the right volumes, run kvbus accept-loss, which keeps their data"
    )


def test_a_loss_that_has_ended_is_not_reported():
    assert findings(survey_with(ENDED)) == []


def test_node_that_awaits_the_record_of_a_loss_is_not_said_to_be_copying():
    messages = [each.message for each in findings(survey_with(NO_LOSSES, stats=AWAITING))]
    assert [each.partition(",")[0] for each in messages] == [f"{name} answers no AP reads" for name in NAMES]


@pytest.fixture
def run(monkeypatch):
    """Return a function that runs the command on a cluster whose surveys are given. The last survey repeats."""

    def run(*surveys, options=("--yes",), error=None):
        remaining, requests = list(surveys), []

        def admin(operation, fields, deadline_ms):
            requests.append((operation, fields))
            if error:
                raise error
            return {"epoch": 5}

        @contextmanager
        def connected(cluster):
            yield SimpleNamespace(client=SimpleNamespace(admin=admin))

        monkeypatch.setattr(accept_loss, "connected", connected)
        monkeypatch.setattr(accept_loss, "sleep", lambda seconds: None)
        monkeypatch.setattr(accept_loss, "survey_cluster", lambda *_: remaining.pop(0) if remaining else surveys[-1])
        return CliRunner().invoke(app, ["accept-loss", *options]), requests

    return run


def test_accept_loss_changes_nothing_if_nothing_is_lost(run):
    result, requests = run(survey_with(ENDED), options=())
    assert (result.exit_code, result.output, requests) == (0, "no data is lost, so nothing was changed\n", [])


def test_loss_of_a_majority_fails_the_check_but_needs_no_restore(run):
    (finding,) = findings(survey_with(MINORITY))
    assert finding.message.startswith("data may be lost: about 25% of the keys of bank, locks (they are refused")
    result, _ = run(survey_with(MINORITY), survey_with(ENDED))
    assert (result.exit_code, "restore" in result.output, "latest writes" in result.output) == (0, False, True)


def test_groups_without_a_replica_still_need_a_restore_beside_the_others(run):
    losses = replace(MINORITY, groups={**MINORITY.groups, 6: LOST.groups[6]})
    result, _ = run(survey_with(losses), survey_with(ENDED))
    assert result.output.startswith("data is lost: about 25%")
    assert "--if-absent --ks bank --ks locks --partitions 6-7\n" in result.output


def test_keyspace_with_a_history_is_refilled_with_its_archived_changes():
    losses = ClusterLosses.of(survey_with(LOST))._replace(with_history=["bank"])
    assert accept_loss.restore_commands(losses)[:2] == [
        "kvbus restore LOCATION --at BACKUP --until end --if-absent --ks bank --partitions 2-3,6-7",
        "kvbus restore LOCATION --at BACKUP --if-absent --ks locks --partitions 2-3,6-7",
    ]


def test_accept_loss_needs_consent(run):
    result, requests = run(survey_with(LOST), options=())
    assert (result.exit_code, requests) == (1, [])
    assert "data is lost: about 50%" in result.stdout
    assert "add --yes" in result.stderr


def test_accept_loss_sends_the_epoch_that_it_has_shown_and_waits_for_the_groups(run):
    result, requests = run(*[survey_with(LOST)] * 3, survey_with(ENDED), options=("--yes", "-o", "json"))
    assert (result.exit_code, requests) == (0, [("accept_loss", {"epoch": 4})])
    assert json.loads(result.stdout) == {
        "partitions": 8,
        "lost": {"bank": [2, 3, 6, 7], "locks": [2, 3, 6, 7], "default": [2, 5]},
        "members": ["n2", "n3"],
        "members_with_data_again": [],
        "incomplete": {},
        "incomplete_members": [],
        "accepted": True,
        "done": True,
        "restore": "kvbus restore LOCATION --at BACKUP --if-absent --ks bank --ks locks --partitions 2-3,6-7 && "
        "kvbus restore LOCATION --at BACKUP --if-absent --ks default --partitions 2,5",
    }


@pytest.mark.parametrize("partition", range(8))
def test_accept_loss_is_done_only_when_the_lost_groups_have_leaders(run, partition):
    result, _ = run(survey_with(LOST), survey_with(ENDED, leaderless=[partition]), options=("--yes", "--timeout", "0"))
    was_lost = partition in (2, 3, 6, 7)
    assert (result.exit_code, "have no Raft leader yet" in result.stderr) == (int(was_lost), was_lost)


def test_accept_loss_waits_for_no_leader_without_a_cp_keyspace(run):
    hello = {"cluster": "kv", "keyspaces": {"default": AP}}
    surveys = survey_with(LOST), survey_with(ENDED, leaderless=range(8))
    result, requests = run(*[each._replace(hello=hello) for each in surveys], options=("--yes", "--timeout", "0"))
    assert (result.exit_code, requests) == (0, [("accept_loss", {"epoch": 4})])


def test_accept_loss_names_the_members_that_a_group_waits_for(run):
    result, _ = run(survey_with(LOST, silent=["n3"]), options=("--yes", "--timeout", "0"))
    assert result.exit_code == 1
    assert result.stderr.endswith("until all their members are up; start n3\n")


def test_accept_loss_fails_if_the_node_has_found_a_newer_loss(run):
    result, _ = run(survey_with(LOST), error=BadRequest("a newer loss has been found"))
    assert result.exit_code == 1
    assert "accepted" not in result.output


@pytest.mark.parametrize("losses", [INCOMPLETE, WEAKENED])
def test_keys_that_have_a_replica_need_no_restore(run, losses):
    result, requests = run(survey_with(losses), survey_with(ENDED))
    assert (result.exit_code, len(requests)) == (0, 1)
    assert ("restore" in result.output, "latest writes" in result.output) == (False, True)


def test_modes_that_have_lost_the_same_partitions_share_one_restore(run):
    result, _ = run(survey_with(replace(LOST, partitions=frozenset({2, 3, 6, 7}))), survey_with(ENDED))
    assert result.output.count("kvbus restore") == 1
    assert "--ks bank --ks locks --ks default --partitions 2-3,6-7\n" in result.output


@pytest.mark.parametrize(
    ("again", "line"), [((), "no volume is known to be back on n3"), (["n3"], "these members have data again: n3 (")]
)
def test_accept_loss_lists_the_volumes_before_it_asks_and_advises_no_restore_over_them(run, again, line):
    survey = survey_with(replace(LOST, groups={}), again=again)
    assert line in run(survey, options=())[0].stdout
    assert ("kvbus restore" in run(survey, survey_with(ENDED))[0].output) is not bool(again)


@pytest.mark.parametrize(
    ("state", "reason"),
    [
        ({"refusal": {"not_accepted": "it waits for a member"}}, "it waits for a member"),
        ({"refusal": {"adopting": "it waits for n4"}}, "it waits for n4"),
        ({"stats": AWAITING}, "answers no AP reads"),
        ({"stats": {"cp_learners": 1}, "leaderless": [0]}, "rejects reads and writes"),
        ({"stats": {"cp_learners": 1, "ap_filling": 1}}, None),
        ({"leaderless": [0]}, None),
    ],
)
def test_accept_loss_denies_no_loss_while_requests_are_refused_for_lack_of_data(run, state, reason):
    result, requests = run(survey_with(NO_LOSSES, **state))
    assert (bool(result.exit_code), "no data is lost" in result.output, requests) == (bool(reason), not reason, [])
    assert (reason or "") in result.stderr


def test_accept_loss_is_not_done_while_a_further_loss_awaits_its_record(run):
    result, _ = run(survey_with(WEAKENED), survey_with(ENDED, stats=AWAITING), options=("--yes", "--timeout", "0"))
    assert (result.exit_code, "may not be on record yet" in result.stderr) == (1, True)


@pytest.mark.parametrize(("details", "advises_salvage"), [({}, True), ({"cause": "data_lost"}, False)])
def test_refusal_for_lost_data_advises_no_salvage(details, advises_salvage, capsys):
    print_error(NoQuorum("refused", details={"required": 2, "alive": 1, **details}))
    assert ("--cl one" in capsys.readouterr().err) == advises_salvage


def test_members_of_a_weakened_partition_are_listed_only_as_incomplete():
    report = LossReport.from_reply(survey_with(WEAKENED).topology)
    assert (report.members, report.incomplete_members, report.all_members) == ([], ["n2", "n3"], ["n2", "n3"])


def test_json_of_the_commands_lists_those_members_only_as_incomplete():
    described = ClusterLosses.of(survey_with(WEAKENED)).as_map()
    assert (described["members"], described["incomplete_members"]) == ([], ["n2", "n3"])
