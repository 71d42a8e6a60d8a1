"""Validation of the settings."""

from __future__ import annotations

import pickle

import msgspec
import pytest

from raylite.protocol import limits
from raylite.protocol.config import (
    DEFAULT_CONFIG,
    PLACEMENT_MODE_NAMES,
    RANGES_BY_SETTING,
    Config,
    check_setting,
    check_settings_match_running_config,
    config_with_overrides,
    non_default_settings,
)
from raylite.protocol.errors import NotAllowed, ParameterError
from raylite.protocol.hosting import PlacementMode


def test_every_numeric_setting_has_a_range() -> None:
    defaults = msgspec.structs.asdict(DEFAULT_CONFIG)
    assert list(RANGES_BY_SETTING) == [name for name, value in defaults.items() if not isinstance(value, str)]


def test_placement_accepts_only_the_modes() -> None:
    assert tuple(PlacementMode) == PLACEMENT_MODE_NAMES
    assert non_default_settings(config_with_overrides({"placement": "shared"})) == {"placement": "shared"}
    for value in ("Shared", "", 1, None, ["auto"]):
        with pytest.raises(ParameterError, match="auto, dedicated, isolated or shared"):
            check_setting("placement", value)


def test_running_system_refuses_another_placement() -> None:
    with pytest.raises(NotAllowed, match="placement from auto to shared"):
        check_settings_match_running_config({"placement": "shared"}, DEFAULT_CONFIG)


@pytest.mark.parametrize("name", RANGES_BY_SETTING)
def test_range_is_inclusive(name: str) -> None:
    minimum, maximum = RANGES_BY_SETTING[name]
    check_setting(name, minimum)
    check_setting(name, maximum)
    for value in (minimum - 1, maximum + 1):
        with pytest.raises(ParameterError, match=f"{name}.* from {minimum:,} to {maximum:,}"):
            config_with_overrides({name: value})


@pytest.mark.slow
@pytest.mark.parametrize("name", RANGES_BY_SETTING)
@pytest.mark.parametrize("value", [float("nan"), float("inf"), "10", None, True])
def test_value_must_be_a_finite_number(name, value) -> None:
    with pytest.raises(ParameterError, match=name):
        Config(**{name: value})


def test_count_must_be_an_integer() -> None:
    with pytest.raises(ParameterError, match="an integer"):
        config_with_overrides({"result_rows": 10.5})


def test_unknown_name_lists_the_settings() -> None:
    with pytest.raises(ParameterError, match=r"'lease' is not a setting.*lease_seconds"):
        config_with_overrides({"lease": 5})


def test_default_timeout_must_not_exceed_the_maximum() -> None:
    with pytest.raises(ParameterError, match="exceeds max_query_seconds"):
        config_with_overrides({"max_query_seconds": 10})
    assert config_with_overrides({"max_query_seconds": 10, "query_seconds": 10}).query_seconds == 10


def test_mapping_keeps_other_settings_and_config_replaces_them() -> None:
    base = Config(result_rows=10)
    assert config_with_overrides(None, base) == base
    assert non_default_settings(config_with_overrides({"lease_seconds": 5}, base)) == {
        "result_rows": 10,
        "lease_seconds": 5,
    }
    assert config_with_overrides(Config(), base) == DEFAULT_CONFIG


def test_config_survives_encoding() -> None:
    config = Config(lease_seconds=5, result_bytes=1 << 20)
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(config), type=Config) == config
    assert pickle.loads(pickle.dumps(config)) == config


def test_running_system_accepts_only_its_own_values() -> None:
    running = Config(lease_seconds=5)
    check_settings_match_running_config(None, running)
    check_settings_match_running_config({"lease_seconds": 5.0}, running)
    with pytest.raises(NotAllowed, match="lease_seconds from 5 to 2"):
        check_settings_match_running_config({"lease_seconds": 2}, running)


def test_ranges_fit_the_fixed_limits() -> None:
    assert RANGES_BY_SETTING["result_bytes"].maximum + limits.SQL_BYTES < limits.MAX_FRAME_BYTES
    assert RANGES_BY_SETTING["lease_seconds"].minimum > 4 * limits.LEADER_HEARTBEAT_INTERVAL_SECONDS
    assert RANGES_BY_SETTING["lease_seconds"].maximum < limits.ACTOR_START_TIMEOUT_SECONDS
