"""A page on another origin follows a live query, in Chromium."""

import pytest
from playwright.sync_api import Error, sync_playwright
from starlette.responses import HTMLResponse
from tests.compat.ui.browser import launched
from tests.support.http_server import local_gateway, serving

import raylite

FOLLOW = """async ([url, token]) => {
  const response = await fetch(url, {headers: {Authorization: `Bearer ${token}`}});
  response.body.pipeThrough(new TextDecoderStream()).pipeTo(
    new WritableStream({write: (text) => document.body.append(text)}));
}"""


def test_only_an_allowed_origin_receives_a_live_query():
    blank = HTMLResponse("<body></body>")
    with (
        serving(blank) as allowed,
        serving(blank) as foreign,
        local_gateway(allow_origins=[allowed]) as (url, tokens),
        sync_playwright() as playwright,
    ):
        database, page = raylite.connect("shop", create=True), launched(playwright).new_page()
        database.exec("CREATE TABLE t (a); INSERT INTO t VALUES ('before')")
        arguments = [f"{url}/client/v4/accounts/x/d1/database/shop/watch?sql=SELECT a FROM t", tokens["read"]]
        page.goto(allowed)
        page.evaluate(FOLLOW, arguments)
        page.get_by_text('{"a":"before"}').wait_for()
        database.execute("UPDATE t SET a = 'after'")
        page.get_by_text('{"a":"after"}').wait_for()
        page.goto(foreign)
        with pytest.raises(Error, match="Failed to fetch"):
            page.evaluate(FOLLOW, arguments)
