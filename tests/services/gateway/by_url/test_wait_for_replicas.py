import pytest

import raylite


@pytest.mark.slow
def test_read_token_waits_for_the_replicas(url, tokens):
    database = raylite.connect(url, token=tokens["read"])
    database.wait_for_replicas()
    assert database.with_session().execute("SELECT * FROM t").meta.served_by.startswith("replica:")
    with pytest.raises(raylite.ParameterError, match="positive number"):
        database.wait_for_replicas(timeout=0)
