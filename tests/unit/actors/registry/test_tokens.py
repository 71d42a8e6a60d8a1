"""Tokens of the HTTP API: what is stored of them, whom they let through, and how gateways learn of them."""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Awaitable, Callable

import pytest
from tests.support.catalogue_database import CatalogueDatabase

from raylite.actors.migrations import catalogue as schema
from raylite.actors.registry.catalogue.tokens import TokenStore
from raylite.gateway.http.ports import Leave
from raylite.gateway.http.tokens import TokenAuthorizer
from raylite.protocol import limits
from raylite.protocol.errors import (
    DatabaseNotFound,
    NotAllowed,
    Overloaded,
    ParameterError,
    Unauthorized,
    Unreachable,
    UnsupportedVersion,
)
from raylite.protocol.operations import RevokeToken
from raylite.protocol.tokens import (
    Scope,
    Token,
    TokenChanges,
    checked_token_name,
    format_token,
    parse_token,
    secret_digest,
)
from raylite.runtime.platform.work_queue import WorkQueue
from raylite.runtime.ports.registry import ListStoredTokens, StoreToken

SHOP = "5" * 32
DELETED_SHOP = "4" * 32  # its id before it was deleted and brought back


def made(
    name: str, scope: Scope = Scope.WRITE, database_id: str = "", expires_us: int = 0
) -> tuple[Token, str]:
    """A token and its text."""
    token_id, secret = secrets.token_hex(8), secrets.token_hex(32)
    token = Token(token_id, name, secret_digest(secret), scope, database_id, 1, expires_us)
    return token, format_token(token_id, secret)


class System:
    """A registry that keeps no changes, so that each fetch reads all tokens. While `away`, it does not respond."""

    def __init__(self, *tokens: Token) -> None:
        self.tokens, self.away, self.fetched = list(tokens), False, 0
        self.authorizer = TokenAuthorizer(self, self)

    async def perform(self, operation):
        if isinstance(operation, ListStoredTokens):
            return [] if operation.after else [(one, "") for one in self.tokens]
        self.fetched += 1
        if self.away:
            raise Unreachable("registry", "it is away")
        return TokenChanges((0, 0), None)

    async def look_up_database_id(self, name: str) -> str:
        if name not in ("shop", SHOP, DELETED_SHOP):
            raise DatabaseNotFound(name)
        return SHOP


def run(case: Callable[[], Awaitable[None]]) -> None:
    async def main() -> None:
        await case()

    asyncio.run(main())


@pytest.fixture
def soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "TOKENS_SECONDS", 0.01)


def test_scopes_include_those_before_them() -> None:
    assert [[one.includes(other) for other in Scope] for one in Scope] == [
        [True, False, False],
        [True, True, False],
        [True, True, True],
    ]


def test_a_token_lets_through_whoever_has_its_secret_until_it_expires() -> None:
    now_us = time.time_ns() // 1000
    token, text = made("app", expires_us=now_us + 1_000_000)
    parts = parse_token(text)
    assert parts is not None
    assert token.accepts_secret(parts[1], now_us)
    assert not token.accepts_secret(parts[1], now_us + 1_000_000)
    assert not token.accepts_secret(secrets.token_hex(32), now_us)
    assert not token.accepts_secret("é", now_us)
    assert parts[1].encode() not in token.digest


@pytest.mark.parametrize(
    "text", ["", "Bearer", "raylite_", "raylite_" + "0" * 16, "é" * 100, "raylite_x_y\n"]
)
def test_what_is_no_token_is_none(text: str) -> None:
    assert parse_token(text) is None
    run(lambda: _refused(System(), text))


async def _refused(system: System, text: str, scope: Scope = Scope.READ, database: str = "shop") -> None:
    assert not await system.authorizer.check(text, scope, database)


def test_a_token_does_what_its_scope_says_with_its_database_alone() -> None:
    shop, text = made("app", Scope.WRITE, SHOP)
    everything, admin = made("admin", Scope.ADMIN)
    system = System(shop, everything)

    async def case() -> None:
        for database in ("shop", SHOP):
            assert await system.authorizer.check(text, Scope.WRITE, database) == Leave(SHOP)
            await _refused(system, text, Scope.ADMIN, database)
        for database in ("", "other", "6" * 32):
            await _refused(system, text, Scope.READ, database)
            assert await system.authorizer.check(admin, Scope.ADMIN, database)
        await _refused(system, text[:-1] + ("0" if text[-1] != "0" else "1"), Scope.READ)

    run(case)


def test_a_token_for_a_database_that_was_deleted_and_brought_back_goes_on() -> None:
    token, text = made("app", Scope.WRITE, DELETED_SHOP)

    async def case() -> None:
        assert await System(token).authorizer.check(text, Scope.WRITE, "shop") == Leave(DELETED_SHOP)
        await _refused(System(token), text, Scope.READ, "other")

    run(case)


def test_guesses_do_not_keep_the_gateway_from_refreshing() -> None:
    system = System()

    async def case() -> None:
        await _refused(system, made("guess")[1])
        guesses = [system.authorizer.check(made("guess")[1], Scope.READ, "shop") for _ in range(200)]
        found = await asyncio.gather(
            *guesses, system.authorizer._refresh_token_cache(), return_exceptions=True
        )
        assert isinstance(found[-2], Overloaded)
        assert found[-1] is None

    run(case)


def test_a_new_token_is_known_at_once_and_guesses_are_not_all_looked_up() -> None:
    system = System()

    async def case() -> None:
        await _refused(system, made("guess")[1])
        token, text = made("new")
        system.tokens.append(token)
        assert await system.authorizer.check(text, Scope.WRITE, "shop")
        before = system.fetched
        guesses = (system.authorizer.check(made("guess")[1], Scope.READ, "shop") for _ in range(200))
        found = await asyncio.gather(*guesses, return_exceptions=True)
        assert system.fetched <= before + 2
        assert found.count(None) == limits.HTTP_STRANGERS
        token, text = made("many")
        system.tokens.append(token)
        same = await asyncio.gather(*(system.authorizer.check(text, Scope.READ, "shop") for _ in range(200)))
        assert all(same), "one token that is new and used by many is no stranger's"
        assert all(one is None or isinstance(one, Overloaded) for one in found)
        assert await system.authorizer.who(made("guess")[1]) == ""
        token, text = made("named")
        system.tokens.append(token)
        assert await system.authorizer.who(text) == "named", "a new token's first request has its own budget"

    run(case)


def test_a_revoked_token_ends_soon_and_others_stay_while_the_registry_is_away(soon: None) -> None:
    (first, first_text), (other, other_text) = made("first"), made("other")
    system = System(first, other)

    async def case() -> None:
        jobs = WorkQueue(asyncio.create_task)
        system.authorizer.refresh_periodically(jobs)
        assert await system.authorizer.check(first_text, Scope.WRITE, "shop")
        system.tokens.remove(first)
        async with asyncio.timeout(10):
            while await system.authorizer.check(first_text, Scope.WRITE, "shop"):
                await asyncio.sleep(0.01)
        system.away = True
        async with asyncio.timeout(10):
            while not jobs.problem_messages:
                await asyncio.sleep(0.01)
        assert await system.authorizer.check(other_text, Scope.WRITE, "shop")
        await _refused(system, first_text)
        assert "revoked ones may still work" in jobs.problem_messages[0]

    run(case)


# As they are stored


@pytest.fixture
def catalogue(tmp_path):
    database = CatalogueDatabase(tmp_path / "catalogue")
    asyncio.run(database.catalogue.migrate())
    yield database.catalogue
    database.engine.close()


@pytest.fixture
def book(catalogue):
    return TokenStore(catalogue)


async def stored(book):
    return [one for one, _ in await book.list_page(ListStoredTokens("", "", 100))]


def test_earlier_reader_takes_no_token_of_a_pattern_for_one_of_all_databases(catalogue, book) -> None:
    async def case() -> None:
        creator = await book.add(StoreToken(made("service", Scope.ADMIN, "tenant-*")[0]))
        await book.add(StoreToken(made("app", Scope.READ, SHOP)[0], creator.token_id))
        with pytest.raises(Unauthorized):
            await book.add(StoreToken(made("everything", Scope.READ)[0], creator.token_id))
        rows = await catalogue.run_statement("SELECT database_id, creator_pattern FROM tokens ORDER BY name")
        assert rows == [("tenant-*", ""), (SHOP, "tenant-*")]  # only "" means all databases
        with pytest.raises(UnsupportedVersion):  # raylite 0.5 would ignore `creator_pattern`
            await schema.migrate(catalogue.run_statements, schema.MIGRATIONS[:13])

    run(case)


def test_tokens_are_stored_listed_and_revoked(book: TokenStore) -> None:
    async def case() -> None:
        first, second = made("b", Scope.ADMIN, SHOP, expires_us=7)[0], made("a")[0]
        for one in (first, second):
            await book.add(StoreToken(one))
        assert await stored(book) == [second, first]
        with pytest.raises(NotAllowed, match="second token named 'a'"):
            await book.add(StoreToken(made("a")[0]))
        await book.revoke(RevokeToken("a"))
        assert await stored(book) == [first]
        with pytest.raises(NotAllowed, match="revoking the unknown token"):
            await book.revoke(RevokeToken("a"))

    run(case)


def test_there_are_so_many_tokens_at_most(book: TokenStore, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "TOKENS", 1)

    async def case() -> None:
        await book.add(StoreToken(made("a")[0]))
        with pytest.raises(NotAllowed, match="more than 1"):
            await book.add(StoreToken(made("b")[0]))

    run(case)


@pytest.mark.parametrize("name", ["", "-a", "a b", "é", "x" * 65, "a\n"])
def test_names_of_tokens_have_few_characters(name: str) -> None:
    assert checked_token_name("ci@shop-1.eu") == "ci@shop-1.eu"
    with pytest.raises(ParameterError, match="not a valid token name"):
        checked_token_name(name)


FILL = (
    "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT ?)"
    " INSERT INTO tokens SELECT format('%016x', i), 'tenant-' || i, ?, 'write', '', 1, 0, '' FROM n"
)
SECRET = "0" * 64


class Gateway:
    """An authorizer on a real store, with a count of the tokens that it has fetched."""

    def __init__(self, book):
        self.book, self.fetched = book, 0
        self.authorizer = TokenAuthorizer(self, None)

    async def perform(self, operation):
        if isinstance(operation, ListStoredTokens):
            page = await self.book.list_page(operation)
            self.fetched += len(page)
            return page
        changes = await self.book.changes(operation)
        self.fetched += len(changes.changed or ())
        return changes

    async def accepts(self, text):
        await self.authorizer.refresh()
        return self.authorizer.find_valid_token(text) is not None


@pytest.mark.slow
def test_gateway_fetches_only_the_changes_of_50000_tokens(catalogue, book):
    async def case():
        await catalogue.run_statement(FILL, 50_000, secret_digest(SECRET))
        gateway = Gateway(book)
        texts = [format_token(f"{number:016x}", SECRET) for number in range(1, 101)]
        assert all(await asyncio.gather(*map(gateway.authorizer.who, texts)))
        assert gateway.fetched == 50_000
        token, text = made("tenant-2")
        await book.revoke(RevokeToken("tenant-1"))
        await book.add(StoreToken(token, replaces=True))
        await book.add(StoreToken(made("one-more")[0]))
        assert [await gateway.accepts(one) for one in (*texts[:3], text)] == [False, False, True, True]
        assert gateway.fetched == 50_004

    run(case)


def test_gateway_that_missed_trimmed_changes_reads_all_tokens_again(catalogue, book):
    async def case():
        gateway, (token, text) = Gateway(book), made("leaver")
        await book.add(StoreToken(token))
        assert await gateway.accepts(text)
        await book.revoke(RevokeToken("leaver"))
        await catalogue.run_statement(FILL, 2500, secret_digest(SECRET))
        assert await catalogue.run_statement("SELECT count(*) FROM token_changes") == [(2000,)]
        assert not await gateway.accepts(text)
        assert await gateway.accepts(format_token(f"{1:016x}", SECRET))

    run(case)


def test_gateway_notices_a_catalogue_with_another_history(book, tmp_path):
    async def case():
        gateway, (lost, lost_text), (new, new_text) = Gateway(book), made("lost"), made("new")
        await book.add(StoreToken(lost))
        assert await gateway.accepts(lost_text)
        recovered = CatalogueDatabase(tmp_path / "recovered")
        await recovered.catalogue.migrate()
        gateway.book = TokenStore(recovered.catalogue)
        await gateway.book.add(StoreToken(new))
        assert [await gateway.accepts(one) for one in (lost_text, new_text)] == [False, True]
        recovered.engine.close()

    run(case)


def test_creator_that_is_revoked_during_the_request_creates_nothing(book, monkeypatch):
    creator, get_creator = made("owner", Scope.ADMIN)[0], book._get_creator

    async def get_then_revoke(token_id):
        found = await get_creator(token_id)
        await book.revoke(RevokeToken("owner"))
        return found

    async def case():
        await book.add(StoreToken(creator))
        monkeypatch.setattr(book, "_get_creator", get_then_revoke)
        for _ in range(2):
            with pytest.raises(Unauthorized, match="revoked"):
                await book.add(StoreToken(made("heir")[0], creator.token_id))
        assert await stored(book) == []

    run(case)


def test_tokens_end_with_their_databases_tombstone(catalogue, book):
    async def case():
        former = "INSERT INTO former (id, name, region, replication, became) VALUES (?, 'shop', '', '', ?)"
        for database_id, became in ((DELETED_SHOP, SHOP), (SHOP, "")):
            await catalogue.run_statement(former, database_id, became)
            await book.add(StoreToken(made(database_id, database_id=database_id)[0]))
        await book.add(StoreToken(kept := made("kept")[0]))
        await catalogue.remove_tombstone(DELETED_SHOP)
        assert len(await stored(book)) == 3
        await catalogue.remove_tombstone(SHOP)
        assert await stored(book) == [kept]

    run(case)
