"""The HTTP API inside a web application, and requests from browsers."""

import json
import urllib.error
import urllib.request

import pytest
from fastapi import FastAPI
from starlette.datastructures import Headers
from tests.support.http_server import serving

import raylite
from raylite import http
from raylite.gateway.http.origins import browser_refusal, checked_origins

PAGE = "https://app.example"


def send(url, body=None, method=None, **headers):
    headers = {
        "content-type": "application/json",
        **{name.replace("_", "-"): one for name, one in headers.items()},
    }
    try:
        response = urllib.request.urlopen(
            urllib.request.Request(url, body and json.dumps(body).encode(), headers, method=method),
            timeout=60,
        )
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return response.status, response.headers, response.read()


def mounted(**options):
    application = FastAPI()
    application.mount("/api/db", http.application(**options))
    return serving(application)


@pytest.mark.slow
def test_mounted_application_serves_handles_and_downloads(direct, tokens):
    with mounted() as url:
        db = raylite.connect(f"{url}/api/db/db/{direct.name}", token=tokens["read"])
        assert (db.execute("SELECT 1").rows, db.info().name) == ([(1,)], direct.name)
        export, found = f"{url}/api/db/client/v4/accounts/x/d1/database/{direct.name}/export", {}
        while found.get("status") != "complete":
            body = {"output_format": "polling", "current_bookmark": found.get("at_bookmark")}
            found = json.loads(send(export, body, authorization=f"Bearer {tokens['read']}")[2])["result"]
        assert b"CREATE TABLE t" in send(found["result"]["signed_url"])[2]


@pytest.mark.slow
def test_mounted_document_names_its_prefix_and_has_no_pages(direct):
    with mounted() as url:
        assert json.loads(send(f"{url}/api/db/openapi.json")[2])["servers"] == [{"url": "/api/db"}]
        assert send(f"{url}/api/db/openapi.json", method="HEAD")[0] == 200
        assert [send(f"{url}/api/db/{page}")[0] for page in ("docs", "redoc")] == [404, 404]


@pytest.mark.slow
def test_cookie_selects_the_tenant(direct):
    class Login:
        async def check(self, token, scope, database, request):
            return request.cookies.get("user") in ("ada", "grace") and http.Leave(direct.name)

        async def who(self, token, request):
            return request.cookies.get("user", "")

    body = {"requests": [{"type": "execute", "stmt": {"sql": "INSERT INTO t (v) VALUES (1)"}}]}
    with mounted(authorizer=Login()) as url:
        pipeline = f"{url}/api/db/db/mine/v2/pipeline"
        baton = json.loads(send(pipeline, body, cookie="user=ada", origin=url)[2])["baton"]
        assert send(pipeline, body)[0] == 401
        assert send(pipeline, {**body, "baton": baton}, cookie="user=grace")[0] == 400
        assert send(pipeline, body, cookie="user=ada", origin=PAGE)[0] == 403
        query = f"{url}/api/db/client/v4/accounts/x/d1/database/mine/query"
        found = json.loads(send(query, {"sql": "SELECT v FROM t"}, cookie="user=ada")[2])
        assert found["result"][0]["results"] == [{"v": 1}]


@pytest.mark.slow
def test_allowed_origin_gets_cors_headers_on_errors_too(direct, tokens):
    with serving(http.application(allow_origins=[PAGE + ":443/"])) as url:
        pipeline = f"{url}/db/{direct.name}/v2/pipeline"
        assert send(pipeline, None, "OPTIONS", origin=PAGE, access_control_request_method="POST")[0] == 200
        for origin, token, expected in (
            (PAGE, tokens["read"], (200, PAGE)),
            (PAGE, "wrong", (401, PAGE)),
            (PAGE + ".org", tokens["read"], (403, None)),
        ):
            status, headers, _ = send(
                pipeline,
                {"requests": []},
                origin=origin,
                sec_fetch_site="cross-site",
                authorization=f"Bearer {token}",
            )
            assert (status, headers["access-control-allow-origin"]) == expected


def test_wildcard_origin_never_lends_a_visitors_access():
    page = {"host": "localhost", "origin": PAGE, "sec-fetch-site": "cross-site", "cookie": "user=ada"}
    assert browser_refusal(dict(Headers(page).raw), ["*"], local=False)
    assert not browser_refusal(dict(Headers({**page, "authorization": "Bearer x"}).raw), ["*"], local=False)
    assert browser_refusal(dict(Headers({**page, "host": "app.example"}).raw), [PAGE], local=True)
    for origin in ("*", "null", "app.example", "https://*.example", PAGE + "/page"):
        with pytest.raises(raylite.Invalid):
            checked_origins([origin], local=True)
