import pytest

from raylite.protocol.errors import UndoConflict


def mistake(db, sql):
    """Run a script, and return the bookmarks around it."""
    start = db.span().newest
    db.exec(sql)
    return start, db.span().newest


def rows(db, sql):
    return db.execute(sql if " " in sql else f"SELECT * FROM {sql}").rows


def assert_refused(db, points, reason, kind=UndoConflict):
    newest = db.span().newest
    for dry_run in (True, False):
        with pytest.raises(kind, match=reason):
            db.undo(*points, dry_run=dry_run)
    assert db.span().newest == newest
