"""Tests for `manage.py test`, or for pytest-django."""

from django.test import TestCase

from notes.models import Note
from raylite.django.tenants import temporary_tenant


class OneTenant(TestCase):
    """An ordinary test runs in the tenant `testserver`."""

    def test_posted_note_is_stored(self) -> None:
        self.client.post("/notes", {"body": "Buy anvils"})
        assert Note.objects.get().body == "Buy anvils"


class TwoTenants(TestCase):
    """A test can create more."""

    def test_tenants_share_no_note(self) -> None:
        with temporary_tenant("acme"):
            Note.objects.create(body="Buy anvils")
            assert self.client.get("/notes", HTTP_HOST="acme.localhost").json() == {"notes": ["Buy anvils"]}
            assert self.client.get("/notes").json() == {"notes": []}
