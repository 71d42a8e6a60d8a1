"""What a session demands of whoever answers its next query."""

from __future__ import annotations

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raylite.policies.session import SessionState, initial_session_state
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.errors import BookmarkError

_HERE, _ELSEWHERE = empty_log_bookmark("here").history, empty_log_bookmark("elsewhere").history
_MARKS = st.builds(
    Bookmark, st.integers(0, 3), st.integers(0, 9), st.just(_HERE), st.binary(min_size=12, max_size=12)
)


def _mark(epoch: int, sequence: int, history: bytes = _HERE) -> Bookmark:
    return Bookmark(epoch, sequence, history, bytes(12))


def _demands(state: SessionState) -> tuple[str, bool]:
    return state.text, state.needs_primary


def test_an_unconstrained_session_demands_nothing_at_first() -> None:
    assert _demands(initial_session_state()) == ("", False)
    assert _demands(initial_session_state("first-unconstrained")) == ("", False)


def test_a_session_that_starts_at_the_primary_may_read_anywhere_after_its_first_answer() -> None:
    session = initial_session_state("first-primary")
    assert _demands(session) == ("", True)
    text = str(_mark(1, 5))
    assert _demands(session.advance_bookmark(text)) == (text, False)


def test_a_session_that_starts_at_the_primary_stays_there_until_something_was_answered() -> None:
    assert _demands(initial_session_state("first-primary").advance_bookmark("")) == ("", True)


def test_a_session_can_start_at_a_bookmark() -> None:
    text = str(_mark(3, 2))
    assert _demands(initial_session_state(text)) == (text, False)


def test_a_session_can_stay_at_the_primary() -> None:
    newest, older = str(_mark(1, 5)), str(_mark(1, 4))
    session = initial_session_state("always-primary").advance_bookmark(newest)
    assert _demands(session) == (newest, True)
    assert _demands(session.advance_bookmark(older).with_minimum_bookmark(older)) == (newest, True)


@pytest.mark.parametrize("wrong", ["", "first", "FIRST-PRIMARY", "first-primary ", "0" * 50, "x" * 10_000])
def test_what_is_no_constraint_is_refused_and_the_error_names_those_that_are(wrong: str) -> None:
    with pytest.raises(BookmarkError, match="first-unconstrained") as caught:
        initial_session_state(wrong)
    assert len(str(caught.value)) < 400


def test_a_bookmark_of_another_database_is_refused() -> None:
    session = initial_session_state(str(_mark(1, 5)))
    with pytest.raises(BookmarkError, match="another database"):
        session.advance_bookmark(str(_mark(2, 6, _ELSEWHERE)))


@pytest.mark.slow
@given(st.lists(_MARKS, min_size=1))
def test_a_session_never_goes_back_and_ends_at_the_highest_that_it_has_seen(marks: list[Bookmark]) -> None:
    states = [initial_session_state()]
    for mark in marks:
        states.append(states[-1].advance_bookmark(str(mark)))
    seen = [state.bookmark for state in states[1:] if state.bookmark]
    assert all(earlier <= later for earlier, later in pairwise(seen))
    assert seen[-1] == max(marks)
    assert states[-1].text == max(map(str, marks))
