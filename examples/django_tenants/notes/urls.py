"""The only view. It has no login, to stay short."""

from django.db import transaction
from django.http import HttpRequest, JsonResponse
from django.urls import path

from notes.models import Note


def notes(request: HttpRequest) -> JsonResponse:
    """Add the posted notes in one transaction, and list all."""
    with transaction.atomic():
        for body in request.POST.getlist("body"):
            Note.objects.create(body=body)
    return JsonResponse({"notes": [one.body for one in Note.objects.order_by("id")]})


urlpatterns = [path("notes", notes)]
