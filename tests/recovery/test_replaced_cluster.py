"""Two systems and one cold store: the old one runs in this process, and `raylite recover` starts the new one."""

import pytest
from tests.recovery.command import raylite as command
from tests.support.waiting import wait_until

import raylite
from raylite.actors.cluster.final_upload import upload_awake_databases
from raylite.client.process import process
from raylite.router.background import background


def test_old_system_refuses_writes_after_the_takeover(tmp_path):
    def is_refused():
        try:
            shop.execute("INSERT INTO t VALUES (0)")
        except raylite.NotAllowed:
            return True
        return False

    new = "--data", str(tmp_path / "new")
    with raylite.local(tmp_path / "old"):
        shop = raylite.connect("shop", create=True)
        shop.exec("CREATE TABLE t AS SELECT 1 AS n")
        background.run(
            upload_awake_databases(process.peers.call, "registry", [], closing=False), seconds=None
        )
        assert not is_refused()
        try:
            assert (
                command("recover", "--cold", str(tmp_path / "old/cold"), "--no-report", *new)["databases"]
                == []
            )
            wait_until(is_refused, 15, what="the refusal")
            with pytest.raises(raylite.NotAllowed, match="has been replaced"):
                shop.execute("INSERT INTO t VALUES (2)")
            shop.export(tmp_path / "salvage.sqlite")
            command("execute", "shop", "INSERT INTO t VALUES (3)", *new)
            assert command("execute", "shop", "SELECT sum(n) AS n FROM t", *new)[0]["results"] == [{"n": 4}]
            assert [one["name"] for one in command("recover", *new)["databases"]] == ["_registry", "shop"]
        finally:
            command("down", *new)
