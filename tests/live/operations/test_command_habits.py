"""The command line accepts ``--keyspace`` and cluster URLs, lists keyspaces, and cites pages that the user has."""

import json
from pathlib import Path

from kvbus.cli.output import with_manual_paths
from tests.live.local_cluster import local_cluster, run_kvbus


def test_a_url_and_keyspace_select_the_keyspace(tmp_path):
    with local_cluster(
        tmp_path / "kv", settings='[keyspaces.default]\n[keyspaces.shop]\nplacement = "tags"\n'
    ) as cluster:
        url = f"kvbus://{cluster.addresses[0].removeprefix('tcp://')}"

        def output(*arguments):
            run = run_kvbus(*arguments)
            return run.stdout + run.stderr

        output("put", "key", "in shop", "--connect", f"{url}/shop?deadline_ms=9000&retry_writes=true")
        output("put", "key", "in default", "--connect", f"{url}/shop", "--ks", "default")
        assert output("get", "key", "--connect", url, "--keyspace", "shop").strip() == "in shop"
        assert output("get", "key", "--connect", url).strip() == "in default"
        assert "invalid option" in output("get", "key", "--connect", f"{url}?w=2")
        rows = [line.split() for line in output("keyspace", "list", "--connect", url).splitlines()]
        assert ["shop", "ap", "tags", "no", "none"] in [row[:4] + row[-1:] for row in rows]
        assert [*json.loads(output("keyspace", "list", "--connect", url, "-o", "json"))["keyspaces"]] == [
            "default",
            "shop",
        ]


def test_a_cited_page_is_given_with_its_installed_path():
    assert Path(with_manual_paths("docs/operations/disaster-recovery.md")).is_absolute()
    assert with_manual_paths("no key docs/mine.md") == "no key docs/mine.md"
