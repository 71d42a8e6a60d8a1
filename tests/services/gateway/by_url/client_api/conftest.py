"""Repeats the tests of the client API with handles that have a URL. The test files here are symbolic links."""

from contextlib import ExitStack
from unittest.mock import patch

import pytest
from starlette.routing import Router as Application
from tests.support.http_server import serving, serving_gateway
from tests.support.python_system import python_system

import raylite
from raylite.client import connecting, known_databases
from raylite.client.process import process
from raylite.gateway.attempts.open_work import OpenWork
from raylite.gateway.hrana.routes import HranaRoutes
from raylite.gateway.http.gate import AdmissionMiddleware
from raylite.gateway.http.ports import AllowAllAuthorizer, TargetDatabase
from raylite.gateway.http.shedding import SheddingMiddleware
from raylite.gateway.partitions.reach import ReachWatch
from raylite.gateway.websocket.connection import GatewayLayers
from raylite.gateway.websocket.route import WebSocketMiddleware

NOT_BY_URL = {
    # It uses `call`.
    "test_dbapi_load_import_and_call_are_recorded",
    # `shutdown` does not close a handle that has a URL.
    "test_shutdown_ends_a_waiting_loop",
    # It lowers the size limit of the cluster's own connections.
    "test_a_first_statement_that_is_too_large_to_be_sent_begins_nothing",
}


@pytest.hookimpl(tryfirst=True)
def pytest_pycollect_makeitem(name):
    return [] if name in NOT_BY_URL else None


def pytest_itemcollected(item):
    """Repeat the main tests in their own tier, and the others one tier later."""
    if item.path.name not in ("test_sessions.py", "test_transactions.py", "test_cursors.py"):
        item.add_marker(pytest.mark.release if item.get_closest_marker("slow") else pytest.mark.slow)


@pytest.fixture(scope="module")
def served():
    """The usual system, with a gateway in each region that a test uses."""
    with python_system() as system, ExitStack() as gateways:
        open_directly, urls = system.database, {}

        class Finder:
            def __init__(self, region):
                self.executor = open_directly(region)._inner._executor

            async def find_query_target(self, name, max_age_seconds=0):
                return TargetDatabase(self.executor.router, self.executor.database_id)

        def database(region="weur"):
            if region not in urls:
                finder, authorizer = Finder(region), AllowAllAuthorizer()
                admission = AdmissionMiddleware(
                    Application(HranaRoutes(finder, authorizer).routes()), authorizer
                )
                shedding = SheddingMiddleware(admission, ReachWatch(None, None, 1.0), None)
                application = WebSocketMiddleware(
                    shedding, GatewayLayers(shedding, admission, authorizer, finder, OpenWork(None, 0.0))
                )
                urls[region] = gateways.enter_context(
                    serving(application, on_background_loop=True, websocket=True)
                )
            return raylite.connect(f"{urls[region]}/db/shop")

        system.database = database
        yield system


@pytest.fixture(scope="module", autouse=True)
def names_become_urls():
    """Give each `raylite.local()` a gateway, through which `connect` opens every name."""

    urls = {}

    def through_gateway(connect):
        def connect_by_url(name, **options):
            system = process.in_process_backend
            if not isinstance(name, str) or "/" in name:
                return connect(name, **options)
            if system not in urls:
                assert system is not None, "the gateway would start Ray"
                gateway.close()
                urls[system] = gateway.enter_context(serving_gateway(authorizer=AllowAllAuthorizer()))
            return connect(f"{urls[system]}/db/{name}", **options)

        return connect_by_url

    with (
        ExitStack() as gateway,
        patch.object(raylite, "connect", through_gateway(connecting.connect)),
        patch.object(raylite, "connect_async", through_gateway(connecting.connect_async)),
        patch.object(connecting, "connect", raylite.connect),
        patch.object(known_databases, "add"),  # a name stands for another URL in each system
    ):
        yield
