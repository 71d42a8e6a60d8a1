"""Ray's launcher and autoscaler run cluster.yaml on a simulated EC2. No package is installed."""

import json
import os
import re
import shutil
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import pytest
import yaml
from tests.compat.aws.cloud import ENVIRONMENT, Cloud
from tests.operations.deployment import say

ROOT = Path(__file__).parents[3]
pytestmark = [pytest.mark.filterwarnings("ignore:::moto"), pytest.mark.timeout(2400)]


class User:
    """Follows the instructions at the top of the file."""

    def __init__(self, cloud):
        self.cloud, self.file = cloud, cloud.laptop.folder / "cluster.yaml"
        cloud.s3.create_bucket(Bucket="cold")
        for name in "raylite-head", "raylite-worker":
            cloud.iam.create_instance_profile(InstanceProfileName=name)
        text = (ROOT / "cluster.yaml").read_text().replace("YOUR_BUCKET", "cold")
        text = re.sub(r"resolve:ssm:\S+", cloud.ec2.describe_images()["Images"][0]["ImageId"], text)
        # One storage node in each zone, so that the test fits on two cores.
        text = text.replace("_workers: 2", "_workers: 1").replace("--nodes 6", "--nodes 3")
        network = cloud.ec2.create_vpc(CidrBlock="10.88.0.0/24")["Vpc"]["VpcId"]
        for number, zone in enumerate(("us-east-1a", "us-east-1b", "us-east-1c"), 1):
            block = f"10.88.0.{64 * number}/26"
            subnet = cloud.ec2.create_subnet(VpcId=network, CidrBlock=block, AvailabilityZone=zone)["Subnet"]
            text = text.replace(f"subnet-of-{zone}", subnet["SubnetId"])
        config = yaml.safe_load(text.replace(": .\n", f": {ROOT}\n"))
        config["provider"]["use_internal_ips"] = True
        for key in "setup_commands", "head_setup_commands":
            config[key] = [one for one in config[key] if " install " not in one]
        self.file.write_text(json.dumps(config))
        self.run("ray", "get-auth-token", "--generate")

    def run(self, *command, check=True, **variables):
        environment = ENVIRONMENT | {"TMPDIR": str(self.file.parent)} | variables
        return self.cloud.laptop.run(*command, environment=environment, check=check)

    def ray(self, name, argument="--yes", *, check=True):
        say(f"ray {name} {argument}")
        return self.run("ray", name, self.file, argument, check=check)

    def wait_until(self, is_done):
        deadline = time.monotonic() + 480
        while not is_done():
            assert self.cloud.stopped == []
            assert time.monotonic() < deadline
            time.sleep(10)

    def is_healthy(self):
        status, output = self.ray("exec", "raylite status --json", check=False)
        return status == 0 and re.search(r"tolerated_nodes\D+1", re.sub(r"\x1b\[[\d;]*m", "", output))

    def rows_at_gateways(self, token):
        """Return the rows that each storage node's gateway reads, or None if one of them does not respond."""
        urls = [f"http://{one.address}:8787/db/shop" for one in [*self.cloud.machines.values()][1:]]
        program = (
            f"import raylite\nfor url in {urls}: print(raylite.connect(url).execute('SELECT n FROM t').rows)"
        )
        status, output = self.run("python", "-c", program, check=False, RAYLITE_TOKEN=token)
        return None if status else output.splitlines()


@pytest.fixture
def user(tmp_path):
    if os.geteuid() != 0 or not shutil.which("/usr/sbin/sshd"):
        pytest.skip("needs root and sshd")
    say(f"the logs are in {tmp_path}")
    with tempfile.TemporaryDirectory(prefix="", dir="/tmp") as root, ExitStack() as cleanup:
        yield User(Cloud(Path(root), tmp_path, cleanup))


def test_cluster_keeps_its_instances_and_databases_over_restarts(user):
    cloud = user.cloud
    user.ray("up")
    user.wait_until(user.is_healthy)
    user.ray("exec", "raylite execute shop --command 'CREATE TABLE t (n)'")
    user.ray("exec", "raylite token create app --scope write --json > token.json")
    token = json.loads((next(iter(cloud.machines.values())).folder / "token.json").read_text())["token"]
    assert user.rows_at_gateways(token) is None

    def switch_gateways_on():
        user.file.write_text(user.file.read_text().replace("--stop", "--host 0.0.0.0"))

    def stop_without_an_upload():
        user.ray("down")
        assert sorted(cloud.stopped) == sorted(cloud.machines)
        cloud.stopped.clear()

    def stop():
        user.ray("exec", "raylite down")
        stop_without_an_upload()

    for number, prepare in enumerate((switch_gateways_on, lambda: None, stop, stop_without_an_upload)):
        user.ray("exec", f"raylite execute shop --command 'INSERT INTO t VALUES ({number})'")
        prepare()
        user.ray("up")
        time.sleep(30)  # several rounds of the autoscaler
        user.wait_until(lambda: user.rows_at_gateways(token) and user.is_healthy())
        assert user.rows_at_gateways(token) == [str([(n,) for n in range(number + 1)])] * 3
        assert [one["State"]["Name"] for one in cloud.instances()] == ["running"] * 4
        assert cloud.stopped == []
