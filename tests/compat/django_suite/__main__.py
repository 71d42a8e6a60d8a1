"""Django's own tests of all that uses a database, from the source of the version that is installed."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import django

NO_DATABASE = frozenset(
    [
        "admin_docs",
        "admin_scripts",
        "apps",
        "asgi",
        "bash_completion",
        "builtin_server",
        "cache",
        "check_framework",
        "conditional_processing",
        "context_processors",
        "csrf_tests",
        "decorators",
        "deprecation",
        "dispatch",
        "field_deconstruction",
        "file_uploads",
        "files",
        "flatpages_tests",
        "forms_tests",
        "generic_views",
        "get_earliest_or_latest",
        "gis_tests",
        "handlers",
        "httpwrappers",
        "i18n",
        "import_error_package",
        "logging_tests",
        "mail",
        "messages_tests",
        "middleware",
        "middleware_exceptions",
        "model_forms",
        "model_formsets",
        "model_formsets_regress",
        "postgres_tests",
        "project_template",
        "requests_tests",
        "requirements",
        "responses",
        "servers",
        "settings_tests",
        "shortcuts",
        "signing",
        "sphinx",
        "staticfiles_tests",
        "template_backends",
        "template_loader",
        "template_tests",
        "templates",
        "test_client",
        "test_exceptions",
        "test_runner_apps",
        "urlpatterns",
        "urlpatterns_reverse",
        "user_commands",
        "utils_tests",
        "view_tests",
        "wsgi",
    ]
)
"""Folders of tests that need none, or another one, or are about more than that."""
PROCESSES = 2


def main() -> int:
    """Runs the tests of the folders that are named, or of all that use a database."""
    root = Path(__file__).parents[3]
    with tempfile.TemporaryDirectory() as folder:
        version = django.get_version()
        source = ["--no-binary=django", "--no-deps", "--quiet", f"--dest={folder}", f"django=={version}"]
        subprocess.run([sys.executable, "-m", "pip", "download", *source], check=True)
        subprocess.run(["tar", "-xzf", next(Path(folder).glob("*.tar.gz")), "-C", folder], check=True)
        tests = Path(folder) / f"django-{version}" / "tests"
        there = {one.parent.name for one in tests.glob("*/__init__.py")}
        labels = sys.argv[1:] or sorted(there - NO_DATABASE)
        command = [
            sys.executable,
            "runtests.py",
            "--settings=tests.compat.django_suite.settings",
            "--parallel=1",
        ]
        environment = os.environ | {"PYTHONPATH": str(root)}
        running = [
            subprocess.Popen([*command, *part], cwd=tests, env=environment)
            for number in range(PROCESSES)
            if (part := labels[number::PROCESSES])
        ]
        return max([one.wait() for one in running])


if __name__ == "__main__":
    sys.exit(main())
