"""Tests of instances and querysets in two tenants whose rows have the same keys. test_django_tenants.py starts them."""

# ruff: noqa: PLW0108 - a lambda defers its whole expression to another block

import asyncio
import copy
import pickle
import sys
from functools import partial
from importlib import import_module
from pathlib import Path

import pytest
from asgiref.sync import async_to_sync
from django.contrib.auth.models import Group
from django.contrib.contenttypes.models import ContentType
from django.core import serializers
from django.db.models import Count, Exists, Prefetch, Subquery, prefetch_related_objects
from django.db.models.deletion import Collector
from django.forms import modelform_factory
from django.test import RequestFactory, TestCase
from django.views.generic import ListView
from shop.models import Book, Item, Tag

import raylite
from raylite.django.tenants import NoTenant, create_tenant, delete_tenant, temporary_tenant, tenant
from raylite.integrations.django_tenants.databases import configured_databases
from raylite.router.remote.address import database_name

SHARED = """
from django.db.models import Prefetch
from shop.models import Item

items = Item.objects.order_by("id")
parts = Prefetch("parts", Item.objects.all())
"""


def dump():
    return serializers.serialize("json", [one for model in (Item, Book, Tag) for one in model.objects.all()])


def names(items=None):
    return [one.name for one in (Item.objects.order_by("id") if items is None else items)]


def first():
    return Item.objects.get(id=1)


def unbound(instance):
    """Build an instance of a stored row as Wagtail does."""
    made = type(instance)(id=instance.id, name=instance.name)
    made._state.adding = False
    return made


def without_child_key(book):
    book.pk = None
    return book


class TwoTenants(TestCase):
    def setUp(self):
        for name in ("acme", "globex"):
            create_tenant(name)
            self.addCleanup(delete_tenant, name)
            with tenant(name):
                book = Book.objects.create(name=name)
                book.parts.create(name=f"{name}'s part")
                book.groups.create(name=name)
                book.tags.create()

    def assert_refused(self, cases):
        """Each case makes an object in acme, and uses it in globex."""
        before = tenant("globex")(dump)()
        for index, (make, use) in enumerate(cases):
            with self.subTest(
                index=index, line=getattr(getattr(use, "__code__", None), "co_firstlineno", use)
            ):
                with tenant("acme"):
                    made = make()
                with tenant("globex"), pytest.raises(NoTenant, match="belongs to the tenant 'acme'"):
                    use(made)
        assert tenant("globex")(dump)() == before

    def test_instance_is_refused_in_another_tenant(self):
        uses = [
            lambda one: one.save(),
            lambda one: one.save(using="default", update_fields=["name"]),
            lambda one: async_to_sync(one.asave)(),
            lambda one: one.delete(using="default"),
            lambda one: one.refresh_from_db(using="default"),
            lambda one: one.book,
            lambda one: one.parts.count(),
            lambda one: one.parts.clear(),
            lambda one: one.parts.create(),
            lambda one: one.groups.count(),
            lambda one: one.groups.add(1),
            lambda one: one.groups.remove(1),
            lambda one: one.groups.set([]),
            lambda one: one.tags.create(),
            lambda one: one.tags.clear(),
            lambda one: first().parts.add(one),
            lambda one: Group.objects.get().item_set.remove(one),
            lambda one: Item.objects.create(parent=one),
            lambda one: Tag.objects.create(target=one),
            lambda one: Item.objects.update(parent=one),
            lambda one: Item.objects.filter(parent=one),
            lambda one: Item.objects.filter(parent__in={one}),
            lambda one: Item.objects.contains(one),
            lambda one: Item.objects.bulk_create([Item(parent=one)]),
            lambda one: Item.objects.bulk_update(iter([one]), ["name"]),
            lambda one: Item.objects.bulk_create(
                [one], update_conflicts=True, update_fields=["name"], unique_fields=["id"]
            ),
            lambda one: prefetch_related_objects([first(), one], Prefetch("parent", Item.objects.all())),
            lambda one: modelform_factory(Item, fields=["name"])({"name": "x"}, instance=one).save(),
        ]
        self.assert_refused([(first, use) for use in uses])

    def test_instance_remembers_however_it_was_made(self):
        makers = [
            lambda: pickle.loads(pickle.dumps(first())),
            lambda: copy.deepcopy(first()),
            lambda: unbound(first()),
            lambda: Item.objects.create(),
            lambda: Item.objects.bulk_create([Item()])[0],
            lambda: Item.objects.raw("SELECT * FROM shop_item")[0],
            lambda: Item.objects.select_related("parent").get(id=2).parent,
            lambda: Item(parent=first()),
            lambda: without_child_key(Book.objects.get()),
            async_to_sync(Book.objects.aget),
        ]
        self.assert_refused(
            [
                *((make, lambda one: one.save()) for make in makers),
                (Book.objects.get, lambda one: one.item_ptr.save()),
                (Book.objects.get, lambda one: one.save(force_insert=True)),
                (lambda: Item.objects.only("id").get(id=1), lambda one: one.name),
                (lambda: Item.objects.get(id=2), lambda one: one.parent),
                (Tag.objects.get, lambda one: one.target),
                (Tag.objects.get, lambda one: Collector("default").collect([one])),
                (ContentType.objects.first, lambda one: one.delete()),
                (lambda: first().groups, lambda one: one.clear()),
            ]
        )

    def test_queryset_is_refused_in_another_tenant(self):
        def fetched(make=Item.objects.all):
            len(items := make())
            return items

        def started(make=Item.objects.all):
            next(items := make().iterator())
            return [items]

        async def iterate(items):
            return [one async for one in items.aiterator()]

        reads = [list, len, lambda one: one[0], lambda one: one.count(), lambda one: one.exists()]
        uses = [
            lambda one: one.filter(id=1).using("default").get(),
            lambda one: list(one.values_list("name").iterator()),
            lambda one: async_to_sync(iterate)(one),
            lambda one: one.aggregate(Count("id")),
            lambda one: one.update(name="x"),
            lambda one: one.delete(),
            lambda one: one.create(),
            lambda one: one.bulk_create([Item()]),
            lambda one: Item.objects.filter(id__in=one).delete(),
            lambda one: Item.objects.filter(Exists(one)).count(),
            lambda one: Item.objects.update(name=Subquery(one.values("name")[:1])),
            lambda one: list(Item.objects.union(one)),
            lambda one: list(Item.objects.filter(id=1) | one),
            lambda one: list(Item.objects.filter(id=1) & one),
            lambda one: list(Item.objects.filter(id=1) ^ one),
            lambda one: list(Item.objects.prefetch_related(Prefetch("parts", one))),
        ]
        raw = partial(Item.objects.raw, "SELECT * FROM shop_item")
        self.assert_refused(
            [
                *((Item.objects.all, use) for use in reads + uses),
                *((fetched, use) for use in reads),
                (fetched, lambda one: one.contains(first())),
                (partial(started, raw), lambda one: next(one[0])),
                (lambda: pickle.loads(pickle.dumps(Item.objects.all())), list),
                (lambda: first().parts.all(), lambda one: one.all().count()),
                (started, lambda one: next(one[0])),
                (raw, list),
                (partial(fetched, raw), list),
                (raw, lambda one: list(one.using("default").iterator())),
            ]
        )

    def test_object_works_in_a_later_block_of_its_tenant_but_not_of_a_namesake(self):
        with temporary_tenant("again"):
            item, items = Item.objects.create(), Item.objects.all()
        with temporary_tenant("again"):
            for use in (item.save, items.count):
                with pytest.raises(NoTenant, match="an earlier tenant"):
                    use()
        with tenant("acme"):
            item, items = first(), Item.objects.order_by("id")
        with tenant("acme"):
            item.name = "changed"
            item.save()
            assert names(items) == ["changed", "acme's part"]

    def test_objects_follow_a_renamed_tenant(self):
        url = configured_databases().target
        create_tenant("before")
        with tenant("before"):
            cached = pickle.dumps(Item.objects.create(name="kept"))
        raylite.rename_database(url("before"), database_name(url("after")))
        self.addCleanup(delete_tenant, "after")
        with tenant("after"):
            pickle.loads(cached).save()
            assert names() == ["kept"]

    def test_rows_can_be_copied_to_another_tenant(self):
        with tenant("acme"):
            new, forced, bulk, moved = (first() for _ in range(4))
            text = dump()
        with temporary_tenant("empty"):
            forced.save(force_insert=True)
            bulk.id = 2
            Item.objects.bulk_create([bulk])
            new.pk, new._state.adding, new.parent = None, True, forced
            moved.pk = None
            for one in (new, moved, forced, bulk, new):
                one.save()
            assert names() == ["acme"] * 4
        with temporary_tenant("loaded"):
            Group.objects.create()
            for one in serializers.deserialize("json", text):
                one.save()
            assert dump() == text

    def test_keys_do_not_reach_another_tenant_indirectly(self):
        def skip_and_save(one):
            Item.objects.bulk_create([one], ignore_conflicts=True)
            one.save()

        with tenant("globex"):
            for model in ("one", "other"):
                ContentType.objects.create(app_label="x", model=model)
        self.assert_refused(
            [
                (first, skip_and_save),
                (lambda: Item.objects.filter(parent=first()), lambda items: items.all().update(name="x")),
                (lambda: Item.objects.exclude(parent__in=[first()]), lambda items: names(items.all())),
                *(
                    (
                        partial(ContentType.objects.create, app_label="x", model=model),
                        lambda kind: Tag.objects.create(content_type=kind, object_id=1),
                    )
                    for model in ("other", "missing")
                ),
            ]
        )

    def test_fetched_values_can_be_read_anywhere(self):
        with tenant("acme"):
            item = Item.objects.prefetch_related("parts").get(id=1)
            len(items := Item.objects.filter(id=1))
            nothing, kind = Item.objects.none(), ContentType.objects.get_for_model(Book)
        with tenant("globex"):
            assert (names(item.parts.all()), names(nothing)) == (["acme's part"], [])
            assert Tag.objects.filter(content_type=kind).count() == 1
        assert names(items) == tenant(None)(names)(items) == ["acme"]

    def test_views_and_forms_that_one_tenant_has_built_serve_another(self):
        with tenant("acme"):
            view = ListView.as_view(queryset=Item.objects.filter(id=1))
            form = modelform_factory(Item, fields=["groups"])
        for name in ("acme", "globex"):
            with tenant(name):
                assert names(view(RequestFactory().get("/")).context_data["object_list"]) == [name]
                assert form({"groups": [1]}).is_valid()
                assert [label for _, label in form().fields["groups"].choices] == [name]

    def test_module_that_a_block_imports_serves_all_tenants_but_shares_no_rows(self):
        Path("shared.py").write_text(SHARED)
        self.addCleanup(sys.modules.pop, "shared")
        shared = tenant("acme")(import_module)("shared")
        for name in ("acme", "globex"):
            with tenant(name):
                item = shared.items.prefetch_related(shared.parts).get(id=1)
                assert names(item.parts.all()) == [f"{name}'s part"]
        assert tenant("acme")(names)(shared.items)[0] == "acme"
        with tenant("globex"):
            assert shared.items.get(id=1).name == "globex"
            with pytest.raises(NoTenant):
                names(shared.items)

    async def test_concurrent_tasks_keep_their_own_objects(self):
        async def rename(name):
            with tenant(name):
                item = await Item.objects.aget(id=1)
                await item.asave()
                return item

        items = await asyncio.gather(rename("acme"), rename("globex"))
        with tenant("globex"):
            await items[1].arefresh_from_db()
            with pytest.raises(NoTenant):
                await items[0].adelete()
