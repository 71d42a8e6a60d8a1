from __future__ import annotations

import re

from tests.support.source import source_files


def test_no_pattern_repeats_a_group_possessively() -> None:
    """That finds too little in Python before 3.11.5, Debian's among them: https://github.com/python/cpython/issues/106052.

    An atomic group does the same.
    """
    sources = source_files()
    assert sources
    assert [path for path in sources if re.search(r"\)[*+?]\+", path.read_text())] == []
