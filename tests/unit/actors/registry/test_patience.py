"""How long a host may be silent."""

from raylite.actors.registry.patience import MAX_CHECKS, MIN_CHECKS, Patience


def test_patience_grows_with_guests_delays_and_replacements_and_then_returns():
    patience = Patience()
    assert (patience.checks(0, 0), patience.checks(400, 0)) == (MIN_CHECKS, MIN_CHECKS + 4)
    patience.late(2.0, 0)
    patience.late(0.0, 1)
    assert (patience.checks(0, 59), patience.checks(0, 60)) == (MIN_CHECKS + 8, MIN_CHECKS)
    patience.replaced(100)
    assert patience.checks(0, 101) == 2 * MIN_CHECKS
    for _ in range(5):
        patience.replaced(200)
    assert (patience.checks(1000, 201), patience.checks(0, 2000)) == (MAX_CHECKS, MIN_CHECKS)
