"""Makes model instances and querysets remember their tenant, and refuse to work in another.

Django takes an alias for one database, and has no hook for this. A router would not do: `using` bypasses it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import cache, wraps
from importlib import import_module
from typing import Any, Final

from django.apps import apps
from django.core.exceptions import ObjectDoesNotExist
from django.db import connections, router
from django.db.models import Model, QuerySet, query
from django.db.models.base import ModelState
from django.db.models.deletion import Collector
from django.db.models.fields import related_descriptors
from django.db.models.sql import Query, RawQuery

from raylite.integrations.django_tenants.blocks import count_running_imports, open_blocks
from raylite.integrations.django_tenants.current import current_visit, default_visit
from raylite.integrations.django_tenants.databases import APP, identify_database
from raylite.integrations.django_tenants.visit import NoTenant

_Owner = tuple[str, str | None]
"""A tenant's name, and its database's id once a query has shown it. Pickles and copies keep these plain values."""

_OWNER: Final = "_raylite_owner"
"""The attribute of a `ModelState` or a `Query`. A queryset has it too, once it has fetched its rows."""

_HOLDS_KEY: Final = "_raylite_holds_key"
"""The attribute of a `Query` that filters by an instance."""

_INSTANCE_ADVICE: Final = (
    "Fetch it in this tenant. To insert a copy, set its `pk` to None and its `_state.adding` to True."
)
_QUERYSET_ADVICE: Final = (
    "Call `list()` on it in its own tenant. Unless it filters by an instance, `.all()` runs it in this one."
)
_MANAGER_METHODS: Final = (
    "_apply_rel_filters", "add", "clear", "create", "get_or_create", "remove", "set", "update_or_create"
)  # fmt: skip


def _current_owner() -> _Owner | None:
    visit = current_visit()
    return None if visit.name is None else (visit.name, visit.database_id)


def _has_tenants(alias: str | None) -> bool:
    return bool(connections.settings.get(alias or "", {}).get("ENGINE") == APP)


def _check(holder: object, model: Any, kind: str, advice: str) -> None:
    """Raise if the holder's owner is not the current tenant. Without a tenant, the connection refuses any query."""
    visit = current_visit()
    if (owner := getattr(holder, _OWNER, None)) is None or visit.name is None:
        return
    name, database_id = owner
    current_id = database_id and identify_database(visit)
    if current_id == database_id if current_id else name == visit.name:  # a rename keeps the id
        return
    if name == visit.name:
        whose = f"an earlier tenant with the name {name!r}"
    else:
        whose = f"the tenant {name!r}, but the current one is {visit.name!r}"
    label = f"{model._meta.label} {kind}" if model else kind
    raise NoTenant(f"This {label} belongs to {whose}. Nothing was run. {advice}")


def _before(target: Any, name: str, check: Callable[..., object]) -> None:
    """Call `check` with the arguments of each call of one of Django's functions."""
    original = getattr(target, name)

    @wraps(original)
    def checked(*arguments: Any, **options: Any) -> Any:
        check(*arguments, **options)
        return original(*arguments, **options)

    setattr(target, name, checked)


def _around(target: Any, name: str, replacement: Callable[..., object]) -> None:
    """Replace one of Django's functions. The replacement gets it as its first argument."""
    original = getattr(target, name)
    setattr(target, name, wraps(original)(lambda *given, **options: replacement(original, *given, **options)))


# Instances


def _set_database(state: ModelState, alias: str | None) -> None:
    """Django sets `_state.db` whenever it has loaded or saved an instance."""
    vars(state).update({"db": alias, _OWNER: _current_owner() if _has_tenants(alias) else None})


def _set_adding(state: ModelState, is_adding: bool) -> None:
    """Wagtail builds instances of stored rows, and sets only `_state.adding`."""
    vars(state)["adding"] = is_adding
    if not is_adding and state.db is None:
        setattr(state, _OWNER, _current_owner())


def _get_one_to_one(original: Any, descriptor: Any, instance: Model) -> Model:
    """Django builds a parent model's instance from the child's, without a query."""
    related: Model = original(descriptor, instance)
    if descriptor.field.remote_field.parent_link:
        setattr(related._state, _OWNER, getattr(instance._state, _OWNER, None))
    return related


def _check_row(instance: Any, *_: Any, **__: Any) -> None:
    """An instance that is new, or has lost its keys, stands for no row."""
    if isinstance(instance, Model) and not instance._state.adding:
        tables = [instance._meta, *(one._meta for one in instance._meta.get_parent_list())]
        if any(map(instance._is_pk_set, tables)):
            _check(instance._state, instance, "instance", _INSTANCE_ADVICE)


def _check_references(*arguments: Any, **options: Any) -> None:
    """Check the instances among a call's arguments, whose keys the call would use."""
    for one in (*arguments, *options.values()):
        if type(one) in (list, tuple):
            _check_references(*one)
        elif isinstance(one, Model):
            try:
                _check_row(one)
            except NoTenant:
                if not _is_same_content_type(one):
                    raise


def _is_content_type(instance: Model) -> bool:
    return instance._meta.label == "contenttypes.ContentType"


def _is_same_content_type(instance: Any) -> bool:
    """Packages such as Wagtail keep content types in global variables. Tenants get theirs from the template."""
    if _is_content_type(instance):
        with suppress(ObjectDoesNotExist):
            return bool(type(instance).objects.get_by_natural_key(*instance.natural_key()).pk == instance.pk)
    return False


def _check_filter_value(sql: Query, value: Any, *_: Any) -> None:
    _check_references(value)
    if isinstance(value, Model) and getattr(value._state, _OWNER, None) and not _is_content_type(value):
        setattr(sql, _HOLDS_KEY, True)


def _check_save(
    instance: Model,
    raw: bool = False,
    force_insert: Any = False,
    force_update: bool = False,
    using: str | None = None,
    update_fields: Any = None,
) -> None:
    """An insert overwrites nothing, but `force_insert=True` does not cover the tables of a model's parents."""
    concrete: Any = instance._meta.concrete_model
    if force_insert and not concrete._meta.parents:
        return
    if _has_tenants(using or router.db_for_write(type(instance), instance=instance)):
        _check_row(instance)


def _check_foreign_keys(instance: Model, operation_name: str, fields: Any = None) -> None:
    for field in fields or (*instance._meta.concrete_fields, *instance._meta.private_fields):
        if field.many_to_one or field.one_to_one:
            _check_references(instance._state.fields_cache.get(field.name))


def _bulk_create(
    original: Any,
    queryset: Any,
    objs: Iterable[Model],
    batch_size: int | None = None,
    ignore_conflicts: bool = False,
    update_conflicts: bool = False,
    *arguments: Any,
    **options: Any,
) -> Any:
    objs = list(objs)
    _check_queryset(queryset)
    if update_conflicts:
        _check_references(objs)
    # A skipped instance must not come to stand for the row that has its key here.
    owners = [(one._state, getattr(one._state, _OWNER, None)) for one in objs if ignore_conflicts]
    try:
        return original(queryset, objs, batch_size, ignore_conflicts, update_conflicts, *arguments, **options)
    finally:
        for state, owner in owners:
            if owner is not None:
                setattr(state, _OWNER, owner)


def _bulk_update(original: Any, queryset: Any, objs: Iterable[Model], *arguments: Any, **options: Any) -> Any:
    _check_references(objs := list(objs))
    return original(queryset, objs, *arguments, **options)


def _create_related_manager(original: Any, *arguments: Any, **options: Any) -> Any:
    manager = original(*arguments, **options)
    for name in _MANAGER_METHODS:
        if name in vars(manager):  # a foreign key that cannot be null has no `remove`
            _before(manager, name, lambda self, /, *given, **named: _check_references(self.instance, given))
    if shortcut := vars(manager).get("constrained_target"):  # of `count` and `exists`

        def checked_shortcut(self: Any) -> Any:
            _check_row(self.instance)
            return shortcut.fget(self)

        manager.constrained_target = property(checked_shortcut)
    return manager


# Querysets. The owner is kept in the `Query`, which its clones and subqueries copy.


def _bind(sql: Query | RawQuery) -> None:
    """A module's querysets, such as a view's, serve all tenants, even if a request happens to import it."""
    blocks = open_blocks.get()
    is_imported = count_running_imports() > (blocks[0].imports if blocks else 0)
    setattr(sql, _OWNER, None if is_imported else _current_owner())


def _initialize(original: Any, queryset: Any, *arguments: Any, **options: Any) -> None:
    original(queryset, *arguments, **options)
    if getattr(queryset.query, _OWNER, None) is None:
        _bind(queryset.query)


def _all(original: Any, queryset: Any) -> Any:
    """Django's views and forms call this to copy a shared queryset. One that holds a row's key keeps its tenant."""
    copy = original(queryset)
    if "instance" not in copy._hints and not getattr(copy.query, _HOLDS_KEY, False):
        _bind(copy.query)
    return copy


def _clone_raw(original: Any, sql: RawQuery, using: str) -> Any:
    copy = original(sql, using)
    setattr(copy, _OWNER, getattr(sql, _OWNER, None))
    return copy


def _can_have_tenants_rows(sql: Query | RawQuery, alias: str | None) -> bool:
    return _has_tenants(alias) and not (isinstance(sql, Query) and sql.is_empty())


def _check_query(sql: Any, using: str | None = None, connection: Any = None, *_: Any, **__: Any) -> None:
    if _can_have_tenants_rows(sql, using or getattr(connection, "alias", None)):
        _check(sql, getattr(sql, "model", None), "queryset", _QUERYSET_ADVICE)


def _check_queryset(queryset: Any, /, *_: Any, **__: Any) -> None:
    if isinstance(queryset, QuerySet | query.RawQuerySet):
        _check_query(queryset.query, queryset.db)


def _check_fetched_rows(queryset: Any, *_: Any, **__: Any) -> None:
    """A queryset in a global variable would show its rows to the next tenant. A test may read those of a response."""
    if current_visit() is not default_visit():
        _check(queryset, queryset.model, "queryset", _QUERYSET_ADVICE)


def _fetch_all(original: Any, queryset: Any) -> None:
    is_fetching = queryset._result_cache is None and _can_have_tenants_rows(queryset.query, queryset.db)
    if is_fetching and (owner := _current_owner()):
        _check_queryset(queryset)
        vars(queryset).setdefault(_OWNER, owner)  # at once, because another thread may share the queryset
    _check_fetched_rows(queryset)
    original(queryset)
    if is_fetching and owner:
        setattr(queryset, _OWNER, _current_owner())


def _iterate(original: Any, iterable: Any) -> Iterator[Model]:
    """An iterator that went on in another block would give its instances that block's tenant."""
    name, has_tenants = current_visit().name, _has_tenants(iterable.queryset.db)
    for instance in original(iterable):
        yield instance
        if has_tenants and current_visit().name != name:
            raise NoTenant(
                f"This iterator belongs to the tenant {name!r}. Use it inside that tenant's block."
            )


@cache
def bind_orm() -> None:
    """Add the checks to each of Django's functions that turns an instance's key or a queryset into SQL."""
    ModelState.db = property(lambda state: vars(state).get("db"), _set_database)  # type: ignore[assignment]
    ModelState.adding = property(lambda state: vars(state).get("adding", True), _set_adding)  # type: ignore[assignment]
    _around(related_descriptors.ForwardOneToOneDescriptor, "get_object", _get_one_to_one)
    _before(Model, "save_base", _check_save)
    _before(Model, "_prepare_related_fields_for_save", _check_foreign_keys)
    _before(Model, "refresh_from_db", _check_row)
    _before(Model, "delete", _check_row)
    _before(Query, "check_query_object_type", _check_filter_value)
    _around(QuerySet, "bulk_create", _bulk_create)
    _around(QuerySet, "bulk_update", _bulk_update)
    for target, name in (
        (Model, "prepare_database_save"),
        (Collector, "collect"),
        (QuerySet, "contains"),
        (query, "prefetch_one_level"),
        (related_descriptors.ForwardManyToOneDescriptor, "get_queryset"),
        (related_descriptors.ReverseOneToOneDescriptor, "get_queryset"),
    ):
        _before(target, name, _check_references)
    _around(related_descriptors, "create_reverse_many_to_one_manager", _create_related_manager)
    _around(related_descriptors, "create_forward_many_to_many_manager", _create_related_manager)
    if apps.is_installed("django.contrib.contenttypes"):
        generic = import_module("django.contrib.contenttypes.fields")
        _around(generic, "create_generic_related_manager", _create_related_manager)
        # In Django 5.2, the field is its own descriptor.
        descriptor = getattr(generic, "GenericForeignKeyDescriptor", generic.GenericForeignKey)
        _before(descriptor, "__get__", _check_references)

    for queryset in (QuerySet, query.RawQuerySet):
        _around(queryset, "__init__", _initialize)
        _around(queryset, "_fetch_all", _fetch_all)
    for iterable in (query.ModelIterable, query.RawModelIterable):
        _around(iterable, "__iter__", _iterate)
    for name in ("__getitem__", "contains", "count", "exists"):
        _before(QuerySet, name, _check_fetched_rows)
    _around(QuerySet, "all", _all)
    _before(QuerySet, "create", _check_queryset)
    _before(Query, "get_compiler", _check_query)
    _around(RawQuery, "clone", _clone_raw)
    _before(RawQuery, "_execute_query", lambda sql: _check_query(sql, sql.using))
    for name in ("__and__", "__or__", "__xor__"):
        _before(QuerySet, name, lambda _, other: _check_queryset(other))
