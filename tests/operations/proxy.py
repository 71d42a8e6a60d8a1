"""Runs nginx with the shipped configuration. Only the addresses, the server's name and the paths are replaced."""

import re

from tests.operations.units import PRODUCTION
from tests.support.waiting import wait_until

URL = "https://lan"


def certificate(lan):
    return lan.folder / "tls/fullchain.pem"


def curl(lan, url, *options):
    """Return the body of a successful response, or None."""
    status, body = lan.run(
        "curl", "-sfN", "-m", "10", "--cacert", certificate(lan), *options, url, check=False
    )
    return None if status else body


def start_nginx(lan):
    create_certificate(lan)
    site = lan.localize((PRODUCTION / "nginx.conf").read_text())
    site = site.replace("192.0.2.", "10.88.0.").replace("db.example.com", "lan")
    lan.run("sysctl", "-w", *re.findall(r"net\.ipv4\.\S+", site))  # only for this network namespace
    run_nginx(lan, lan.folder, site)


def create_certificate(lan):
    folder = lan.folder
    (folder / "tls").mkdir()
    lan.run(
        "openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", "2",
        "-subj", "/CN=lan", "-addext", "subjectAltName=DNS:lan",
        "-addext", "basicConstraints=CA:FALSE",  # libsql refuses a CA's certificate as a server's
        "-keyout", folder / "tls/privkey.pem", "-out", certificate(lan),
    )  # fmt: skip


def start_application_proxy(machine, addresses):
    """Run application.conf with TLS on port 8443. `addresses` has the proxy of each region."""
    if not certificate(machine).exists():
        create_certificate(machine)
    site = machine.localize((PRODUCTION / "application.conf").read_text())
    others = [one for one in addresses if one != machine.region]
    site = re.sub("enam|weur", lambda found: others[found[0] == "weur"], site)
    for number, region in enumerate([*others, machine.region], 20):
        site = site.replace(f"192.0.2.{number}", addresses[region])
    (folder := machine.folder / "application").mkdir()
    run_nginx(machine, folder, site.replace("192.0.2.", "10.88.0.").replace("listen 443", "listen 8443"))


def run_nginx(lan, folder, site):
    kinds = "client_body", "proxy", "fastcgi", "uwsgi", "scgi"
    paths = "".join(f"{kind}_temp_path {folder}/{kind};\n" for kind in kinds)
    (folder / "nginx.conf").write_text(
        f"daemon off; user root; pid {folder}/nginx.pid; error_log stderr; events {{}}\n"
        f"http {{\naccess_log off;\n{paths}{site}}}\n"
    )
    nginx = lan.spawn("nginx", ["nginx", "-e", "stderr", "-c", folder / "nginx.conf"])
    wait_until(lambda: (folder / "nginx.pid").exists() or nginx.poll() is not None, what="nginx")
    assert nginx.poll() is None, nginx.error_output.read_text()
