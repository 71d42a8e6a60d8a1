"""A WSGI application that opens and uses its database before gunicorn forks. `GET /NAME` adds a row and counts it."""

import raylite

db = raylite.connect(create=True, placement="shared")
for _ in range(2):  # the second query opens a blocking socket
    db.execute("CREATE TABLE IF NOT EXISTS visits (name)")


def application(environ, start_response):
    name = (environ["PATH_INFO"],)
    try:
        db.execute("INSERT INTO visits VALUES (?)", name)
        text = (
            f"{db.execute('SELECT count(*) FROM visits WHERE name = ?', name).fetchone()[0]} {db.transport}"
        )
    except raylite.Error as error:
        text = repr(error)
    start_response("200 OK", [])
    return [text.encode()]
