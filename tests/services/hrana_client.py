"""A client that sends Hrana as libSQL's drivers do."""

import json
import urllib.error
import urllib.request


class Connection:
    def __init__(self, url, token, baton=None):
        self.url, self.token, self.baton = url, token, baton

    def open(self, path, body):
        data = body if isinstance(body, bytes) else json.dumps({"baton": self.baton, **body}).encode()
        request = urllib.request.Request(self.url + path, data, {"authorization": f"Bearer {self.token}"})
        try:
            return urllib.request.urlopen(request, timeout=60)
        except urllib.error.HTTPError as error:
            return error

    def send(self, *requests):
        """Return the responses and errors, or the status and code if the whole request is rejected."""
        with self.open("/v3/pipeline", {"requests": requests}) as response:
            body = json.load(response)
        if response.status != 200:
            return response.status, body["code"]
        self.baton = body["baton"]
        return [one.get("response") or one["error"] for one in body["results"]]

    def run(self, sql, **options):
        """Return the values of the rows, or the code of the error."""
        (response,) = self.send(execute(sql, **options))
        return response.get("code") or values(response["result"])

    def batch(self, steps):
        result = self.send({"type": "batch", "batch": {"steps": steps}})[0]["result"]
        pairs = zip(result["step_results"], result["step_errors"], strict=True)
        return [values(rows) if rows else error and error["code"] for rows, error in pairs]


def execute(sql, **options):
    return {"type": "execute", "stmt": {"sql": sql, **options}}


def values(result):
    return [[one.get("value", one.get("base64")) for one in row] for row in result["rows"]]


def integer(value):
    return {"type": "integer", "value": str(value)}


def ok(step):
    return {"type": "ok", "step": step}


def transaction(*statements, begin="BEGIN IMMEDIATE"):
    steps = [{"stmt": {"sql": begin}}]
    for sql in (*statements, "COMMIT"):
        steps.append({"stmt": {"sql": sql}, "condition": ok(len(steps) - 1)})
    return [*steps, {"stmt": {"sql": "ROLLBACK"}, "condition": {"type": "not", "cond": ok(len(steps) - 1)}}]


def ids(database):
    return [one for (one,) in database.execute("SELECT id FROM t")]


ASK, CLOSE = {"type": "get_autocommit"}, {"type": "close"}


def batch(*statements):
    return {"type": "batch", "batch": {"steps": [{"stmt": {"sql": sql}} for sql in statements]}}
