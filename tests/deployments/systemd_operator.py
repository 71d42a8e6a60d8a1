"""An operator who follows docs/operations/production.md on six minimal Debian machines.

Every command comes from the page. This file adds what the page leaves to its reader, such as addresses and secrets.
"""

import json
import re
import shlex
import shutil
import signal
import sys
from concurrent.futures import ThreadPoolExecutor

from tests.deployments import debian
from tests.deployments import production_page as page
from tests.deployments.nspawn import Container
from tests.operations import proxy
from tests.operations.deployment import (
    _BUCKET_SERVER,
    _PROGRAM,
    _SETTINGS,
    _URL_PREFIX,
    DEADLINE_SECONDS,
    Deployment,
    say,
)
from tests.operations.machines import ADDRESS, STORAGE, WORKERS, system
from tests.support.waiting import wait_until

ENVIRONMENT_FILE = "/etc/raylite/raylite.env"
BACKUP = "s3://other-bucket/raylite?profile=backup"
_CLONE = "/usr/src/raylite"
# With this file in its home directory, Ray asks no cloud's metadata service.
_NO_METADATA = "[Service]\nExecStartPre=/bin/sh -c 'echo {} > ~/ray_bootstrap_config.yaml'\n"
_EMPTY_BUCKET = """
import botocore.session
s3 = botocore.session.Session().create_client("s3", "us-east-1")
while found := s3.list_objects_v2(Bucket="bucket").get("Contents"):
    s3.delete_objects(Bucket="bucket", Delete={"Objects": [{"Key": one["Key"]} for one in found]})
"""


def as_root(container, *commands):
    for command in commands:
        say(f"{container.name}# {command}")
        container.run(f"cd {_CLONE} && {command}", seconds=600)


def _new_debian(folder):
    """Return the layers of a minimal Debian with a clone of raylite, whose apt and pip install from its own disk."""
    base = debian.root("systemd", "systemd-sysv", "dbus")
    debian.copy_repository(folder / _CLONE.lstrip("/"))
    (folder / "srv").mkdir()
    system("cp", "-r", debian.apt_repository(base, *page.debian_packages()), folder / "srv/debs")
    system("cp", "-r", debian.wheelhouse("/usr/bin/python3"), folder / "srv/wheels")
    (folder / "etc/apt/apt.conf.d").mkdir(parents=True)
    (folder / "etc/apt/apt.conf.d/yes").write_text('APT::Get::Assume-Yes "true";\n')
    (folder / "etc/apt/sources.list").write_text("deb [trusted=yes] file:/srv/debs ./\n")
    (folder / "etc/pip.conf").write_text("[global]\nno-index = true\nfind-links = /srv/wheels\n")
    return [folder, base]


class Operator(Deployment):
    """A `Deployment` whose nodes and proxy run systemd.

    Attributes:
        nodes: The five storage nodes. `backup_node` has the timer.
        proxy: The container with nginx. It shares the address of `lan`, which runs the bucket and the client.
        forgiven: The period whose writes no backup has, and which the checks ignore.
    """

    def __init__(self, machines, logs, cleanup):
        super().__init__(machines)
        self._debian, self._logs, self._cleanup = _new_debian(self.lan.folder / "debian"), logs, cleanup
        self._ray_token = self.environment("head")["RAY_AUTH_TOKEN"]
        self.nodes, self._writer, self.forgiven = {}, None, (0, 0)

    def _new_container(self, name, layers):
        return Container(self.machines[name], layers, self._logs, self._cleanup)

    def _install_template(self, commands):
        """Run the commands that are the same on every node once, and return the layers of the resulting disk."""
        template = self._new_container("app", self._debian)
        template.boot()
        as_root(template, *commands)
        template.shut_down_for_reboot()
        shutil.rmtree(template.path("/var/log/journal"))
        template.path("/var/log/journal").mkdir()
        return template.layers

    def install_nodes(self):
        *same_everywhere, enable = page.steps("With systemd")
        layers = self._install_template([one for step in same_everywhere for one in step])
        for name in STORAGE:
            node = self.nodes[name] = self._new_container(name, layers)
            node.write("/etc/systemd/system/raylite-.service.d/no-metadata.conf", _NO_METADATA)
            self.fill_in(node, **_SETTINGS, NODE_IP=ADDRESS[name], RAY_AUTH_TOKEN=self._ray_token)
            self.replace(node, ENVIRONMENT_FILE, "db.example.com", "lan")
            self.replace(node, ENVIRONMENT_FILE, "--nodes 5", "--nodes 5 --set result_rows=500000")
            self.boot(name)
        self.backup_node = self.nodes[WORKERS[0]]
        self._start_ray(*enable)
        self.wait_for_services()

    def _start_ray(self, on_head, on_workers):
        for name, node in self.nodes.items():
            as_root(node, on_head if name == "head" else on_workers)

    def install_proxy(self):
        packages, folder, site, kernel, limits, reload = page.steps("The proxy")
        self.proxy = machine = self._new_container("lan", self._debian)
        machine.boot()
        as_root(machine, *packages, *folder)
        proxy.create_certificate(self.lan)
        shutil.copytree(self.lan.folder / "tls", machine.path("/etc/raylite/tls"), dirs_exist_ok=True)
        as_root(machine, *site)
        self.replace(machine, "/etc/nginx/conf.d/raylite.conf", "192.0.2.", "10.88.0.")
        text = self.replace(machine, "/etc/nginx/conf.d/raylite.conf", "db.example.com", "lan")
        machine.write("/etc/sysctl.d/raylite.conf", "".join(re.findall(r"net\.ipv4\.\S+\n", text)))
        as_root(machine, *kernel, *limits, *reload)

    def set_up_backups(self):
        _, first, timer = page.steps("Backups")
        self.replace(self.backup_node, ENVIRONMENT_FILE, BACKUP.partition("?")[0], BACKUP)
        self.add_profile(self.backup_node)
        as_root(self.backup_node, *first, *timer)

    def add_profile(self, node):
        node.write(
            "/var/lib/raylite/.aws/credentials",
            "[backup]\naws_access_key_id = dummy\naws_secret_access_key = dummy\n",
        )
        node.run("chown -R raylite /var/lib/raylite/.aws")

    def restore(self):
        hold, (move, clear), _, enable, (list_nodes,), restore, (release, start), backup = page.steps(
            "Restore a backup"
        )
        head, cold = self.nodes["head"], "s3://bucket/restored"
        with ThreadPoolExecutor(len(self.nodes)) as pool:  # each node drains for 30 s
            list(pool.map(lambda node: as_root(node, *hold), self.nodes.values()))
        for node in self.nodes.values():
            as_root(node, move)
            self.replace(node, ENVIRONMENT_FILE, "s3://bucket/prefix", cold)
            self.replace(node, ENVIRONMENT_FILE, "other-bucket/raylite", "other-bucket/restored")
        as_root(head, clear)
        self._start_ray(*enable)
        self.add_profile(head)

        def active_nodes():
            listed, _, _ = self.in_shell(head, list_nodes, check=False).partition("Pending:")
            return sum(map(int, re.findall(r"(?m)^ (\d+) \S+$", listed)))

        wait_until(lambda: active_nodes() == len(STORAGE), DEADLINE_SECONDS, what="five nodes")
        for command in restore:
            say(self.in_shell(head, command.replace("OLD_BACKUP", BACKUP).replace("NEW_COLD", cold)))
        for node in self.nodes.values():
            as_root(node, release)
        as_root(head, start)
        as_root(self.backup_node, *backup)

    def recover(self):
        text, head = page.section("Only cold storage is left", page.RECOVERY_PAGE), self.nodes["head"]
        (recover,) = (one for one in page.commands(text) if one.startswith("raylite recover"))
        hold, stop, release = page.commands(text[text.index("With the [systemd units]") :])
        (cold,) = re.findall(r"s3://bucket/\w+", head.path(ENVIRONMENT_FILE).read_text())
        as_root(head, hold)
        say(self.in_shell(head, recover.replace("s3://bucket/prefix", cold)))
        self.in_shell(head, stop)
        as_root(head, release)

    def fill_in(self, node, **settings):
        text = node.path(ENVIRONMENT_FILE).read_text()
        for name, value in settings.items():
            text, count = re.subn(rf"(?m)^#?{name}=.*", f'{name}="{value}"', text)
            text += "" if count else f'{name}="{value}"\n'
        node.write(ENVIRONMENT_FILE, text)

    def replace(self, container, name, old, new):
        text = container.path(name).read_text()
        assert old in text
        container.write(name, text.replace(old, new))
        return text

    def in_shell(self, node, command, *, check=True):
        """Type a command into the shell of the user raylite, and return its output."""
        open_shell, load_settings, *_ = page.commands(page.section("Run commands"))
        return node.run(f"printf '%s\\n' {shlex.join([load_settings, command])} | {open_shell}", check=check)

    def start_bucket(self):
        self.lan.boot()
        self.lan.spawn("bucket", ["moto_server", "-H", self.lan.address, "-p", "9000"])
        for name in "bucket", "other-bucket":
            wait_until(lambda name=name: self.ask_bucket("PUT", name) is not None, what="the bucket")

    def ask_bucket(self, method, path):
        return proxy.curl(self.lan, f"{_BUCKET_SERVER}/{path}", "-X", method)

    def empty_bucket(self):
        self.lan.run(sys.executable, "-c", _EMPTY_BUCKET, environment=_SETTINGS)
        assert "<Key>" not in self.ask_bucket("GET", "bucket")

    def boot(self, *names):
        say(f"booting {', '.join(names)}")
        for name in names:
            self.lan.ip(f"link set dev {name} master eth0 up")
            self.nodes[name].boot()

    def status(self):
        output = self.in_shell(self.nodes["head"], 'raylite status --json; echo " $?"')
        report, _, status = output.rpartition(" ")
        return (json.loads(report) if report.startswith("{") else {}) | {"exit": int(status)}

    def raylite(self, *arguments, check=True):
        return None, self.in_shell(self.nodes["head"], shlex.join(["raylite", *arguments]), check=check)

    def wait_for_services(self):
        is_active, _ = (
            one for one in page.commands(page.section("With systemd")) if one.endswith(" raylite-up")
        )
        wait_until(
            lambda: self.nodes["head"].run(is_active, check=False) == "active\n",
            DEADLINE_SECONDS,
            what="raylite-up",
        )
        say("raylite-up.service has succeeded")

    def create_databases(self):
        _, _, check, create_token = page.commands(page.section("Run commands"))
        self.in_shell(self.nodes[WORKERS[-1]], check)
        self.in_shell(self.nodes[WORKERS[-1]], create_token)
        self.use_token(
            json.loads(self.raylite("token", "create", "app", "--scope", "admin", "--json")[1])["token"]
        )
        self.lan.run(*_PROGRAM, "create", _URL_PREFIX, environment=self._url_environment)

    def start_writer(self):
        command = [*_PROGRAM, "write", _URL_PREFIX, f"url-{len(self._outputs['url'])}"]
        self._writer = self.lan.spawn("client", command, self._url_environment)
        self._outputs["url"].append(self._writer.output)

    def stop_writer(self):
        self._writer.signal_inside(signal.SIGKILL)
        self._writer.wait(60)

    def events(self, *kinds):
        start, end = self.forgiven
        return [one for one in super().events(*kinds) if not start < one.time < end]
