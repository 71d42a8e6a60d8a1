"""Settings for Django's own tests, each process on a system of its own."""

import sys
from pathlib import Path

import raylite

# Django runs each class of tests in one transaction, which can take minutes on a busy machine.
raylite.local(settings={"transaction_seconds": 3600, "transaction_idle_seconds": 3600})

# Some tests need the file of the engine's top-level package, which a namespace package such as `tests` lacks.
sys.path.append(str(Path(__file__).parent))

DATABASES = {
    "default": {"ENGINE": "backend", "NAME": "one"},
    "other": {"ENGINE": "backend", "NAME": "two"},
}
SECRET_KEY = "of tests"
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
USE_TZ = False
