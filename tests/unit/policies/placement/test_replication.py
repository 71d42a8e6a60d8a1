"""In which regions replicas are wanted."""

from __future__ import annotations

import pytest

from raylite.policies.placement.replication import ReplicationMode, ReplicationSetting
from raylite.protocol.errors import InvalidName

_PRESENT = ("weur", "enam")


def test_by_default_every_region_with_nodes_has_a_replica() -> None:
    assert ReplicationSetting().wanted_replica_regions(_PRESENT) == ("enam", "weur")
    assert ReplicationSetting().regions_without_nodes(_PRESENT) == ()


def test_a_list_is_met_where_there_are_nodes_and_the_rest_is_told() -> None:
    listed = ReplicationSetting.parse("weur, apac,weur")
    assert listed == ReplicationSetting(ReplicationMode.STATIC, ("weur", "apac"))
    assert listed.wanted_replica_regions(_PRESENT) == ("weur",)
    assert listed.regions_without_nodes(_PRESENT) == ("apac",)


def test_switched_off_there_is_none() -> None:
    assert ReplicationSetting.parse("disabled").wanted_replica_regions(_PRESENT) == ()


@pytest.mark.parametrize("text", ["auto", "disabled", "weur", "weur,apac,rack-7"])
def test_the_text_of_a_setting_gives_the_setting_again(text: str) -> None:
    assert str(ReplicationSetting.parse(text)) == text


@pytest.mark.parametrize("text", ["", "weur,", "a b", "auto disabled"])
def test_what_is_no_setting_is_refused(text: str) -> None:
    with pytest.raises(InvalidName):
        ReplicationSetting.parse(text)


def test_an_empty_list_is_refused_rather_than_taken_for_off() -> None:
    with pytest.raises(InvalidName, match="disabled"):
        ReplicationSetting.for_regions([])
