"""The site that `wagtail start` creates, changed only in its settings. `just bench wagtail` uses it too."""

import socket
import subprocess
from contextlib import contextmanager

import httpx
from tests.distribution.environments import Environment, build_client_wheel
from tests.support.free_ports import free_range

import raylite
from raylite.actors.cluster.gateways import GatewayOptions
from raylite.gateway import gateway
from raylite.router.background import background

PACKAGES = ("wagtail==8.1.1", "gunicorn", "gevent", "uvicorn")
SETTINGS = """
import os
from .base import *

DEBUG, SECRET_KEY, ALLOWED_HOSTS = False, "only for tests", ["*"]
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
LOGGING = {"version": 1, "handlers": {"all": {"class": "logging.StreamHandler"}}, "root": {"handlers": ["all"]}}
LOGGING["disable_existing_loggers"] = False
"""
TENANTS = """
RAYLITE_TENANT = lambda request: request.get_host().split(".")[0]
DATABASES = {"default": {"ENGINE": "raylite.django.tenants", "NAME": os.environ["RAYLITE_URL"] + "/db/tenant-*"}}
DATABASES["default"]["OPTIONS"] = {"consistency": os.environ.get("CONSISTENCY", "first-primary")}
INSTALLED_APPS.insert(0, "raylite.django.tenants")
MIDDLEWARE.insert(0, "raylite.django.tenants.TenantMiddleware")
CACHES = {"default": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"}}
CACHES["default"]["KEY_FUNCTION"] = "raylite.django.tenants.cache_key"
"""
CREATE_USER = ("createsuperuser", "--noinput", "--username=ada", "--email=ada@example.com")
EDIT_HOME_PAGE = "/admin/pages/3/edit/"


def create_environment(folder, *more):
    wheel = build_client_wheel(folder / "wheel")
    return Environment.create(
        folder / "environment", "--compile-bytecode", f"{wheel}[django]", *PACKAGES, *more
    )


def start_gateway(region=""):
    """Start a gateway on Ray, and return the variables of its clients."""
    [port] = free_range(1)
    token = raylite.create_token(f"site-{port}", "admin").token
    [url] = background.run(gateway.ensure_gateways_running(GatewayOptions("127.0.0.1", port, region)))
    return {"RAYLITE_URL": url, "RAYLITE_TOKEN": token}


class Site:
    def __init__(self, environment, folder, settings, variables):
        self.environment, self.folder = environment, folder
        self.variables = {
            "DJANGO_SETTINGS_MODULE": "cms.settings.own",
            "DJANGO_SUPERUSER_PASSWORD": "x",
            **variables,
        }
        folder.mkdir()
        environment.run("wagtail", "start", "cms", folder)
        (folder / "cms/settings/own.py").write_text(SETTINGS + settings)

    def manage(self, *arguments):
        return self.environment.run("python", "manage.py", *arguments, env=self.variables, cwd=self.folder)

    @contextmanager
    def serving(self, command, **variables):
        """Yield a server's URL. `{}` in its command stands for the socket. It must stop at SIGTERM."""
        with socket.create_server(("127.0.0.1", 0)) as bound, (self.folder / "log").open("w") as log:
            env = self.environment.variables(**self.variables, **variables)
            words = command.format(bound.fileno()).split()
            with subprocess.Popen(
                words, env=env, cwd=self.folder, pass_fds=[bound.fileno()], stdout=log, stderr=log
            ) as server:
                try:
                    yield f"http://127.0.0.1:{bound.getsockname()[1]}"
                finally:
                    server.terminate()
                    try:
                        server.wait(25)
                    finally:
                        server.kill()


class Browser(httpx.Client):
    def __init__(self, url, tenant):
        headers = {"host": f"{tenant}.localhost", "connection": "close"}
        super().__init__(base_url=url, headers=headers, timeout=120, trust_env=False, verify=False)

    def submit(self, path, **fields):
        return self.post(path, data={"csrfmiddlewaretoken": self.cookies["csrftoken"], **fields})

    def log_in(self):
        assert self.get("/admin/login/").status_code == 200
        assert self.submit("/admin/login/", username="ada", password="x").status_code == 302

    def publish(self, title):
        return self.submit(EDIT_HOME_PAGE, title=title, slug="home", **{"action-publish": "action-publish"})
