"""The cluster configurations are valid for Ray, and provide what their comments promise."""

import copy
import re
import subprocess
import tomllib
from pathlib import Path

import pytest
import yaml
from ray.autoscaler._private.kuberay.autoscaling_config import _derive_autoscaling_config_from_ray_cr
from ray.autoscaler._private.util import prepare_config, validate_config
from tests.operations.units import PRODUCTION, expand, read_directives, read_environment

from raylite.policies.placement.followers import (
    assign_follower_actors_to_nodes,
    choose_followers,
    region_failure_domain,
    tolerated_failure_domain_losses,
)
from raylite.policies.placement.storage_nodes import nodes_for_new_followers
from raylite.protocol.head import HEALTH_CHECK_ADVICE
from raylite.protocol.limits import DEFAULT_HTTP_GATEWAY_PORT
from raylite.protocol.regions import Regions
from raylite.protocol.system import STORAGE_NODE_LABEL, Node
from raylite.protocol.versions import RELEASE

ROOT = Path(__file__).parents[2]
REGION_LABEL = "ray.io/availability-region"
HEAD_TIMEOUT = "RAY_gcs_rpc_server_reconnect_timeout_s"


def read(name):
    return yaml.safe_load((ROOT / name).read_text())


def kubernetes(kind):
    return [item for item in read("examples/kuberay.yaml")["items"] if item["kind"] == kind]


def storage_nodes(node_types):
    """Return the nodes that raylite takes when every group has its largest size."""
    nodes = [
        Node(f"{name}/{number}", one["labels"][REGION_LABEL], storage_opt_in_label={"true": True}.get(label))
        for name, one in node_types.items()
        for label in [one["labels"].get(STORAGE_NODE_LABEL)]
        for number in range(one.get("max_workers") or 1)
    ]
    return nodes_for_new_followers(nodes, ())


def tolerated(nodes):
    """Return how many nodes and regions may be lost, over 100 databases."""
    sites = {site.follower: site for site in assign_follower_actors_to_nodes(nodes, {}, 0)}
    chosen = [
        choose_followers(f"database-{n}", sites.values(), nodes[0].region, Regions()) for n in range(100)
    ]
    spreads = [[sites[follower] for follower in one] for one in chosen]
    return {
        (
            tolerated_failure_domain_losses(spread),
            tolerated_failure_domain_losses(spread, region_failure_domain),
        )
        for spread in spreads
    }


@pytest.mark.parametrize("name", ["cluster.yaml", "examples/own_machines.yaml"])
def test_ray_accepts_the_file_and_its_nodes_outlive_the_head(name):
    prepared = prepare_config(copy.deepcopy(read(name)))
    validate_config(prepared)
    commands = [*prepared["head_start_ray_commands"], *prepared["worker_start_ray_commands"]]
    assert all("RAY_AUTH_MODE=token" in command for command in commands)
    head, worker = (command for command in commands if "ray start" in command)
    assert "--head --port=6379" in head
    assert "RAY_gcs_storage=rocksdb RAY_gcs_storage_path=$HOME/" in head
    for start in head, worker:
        assert "RAY_worker_niceness=0" in start
        assert f"{HEAD_TIMEOUT}=86400" in start
    assert "RAY_enable_autoscaler_v2=0" in head
    assert HEALTH_CHECK_ADVICE in head


def pinned():
    return set(re.findall(r"^([\w.-]+)==(\S+)", (ROOT / "constraints.txt").read_text(), re.MULTILINE))


def test_constraints_pin_the_versions_of_the_lock():
    packages = tomllib.loads((ROOT / "uv.lock").read_text())["package"]
    locked = {(one["name"], one["version"]) for one in packages if one["name"] != "raylite"}
    assert pinned() == locked, "Run the command at the top of constraints.txt."


@pytest.mark.parametrize(
    "name",
    ["cluster.yaml", "examples/own_machines.yaml", "examples/kuberay.yaml", "examples/production/Dockerfile"],
)
def test_nodes_install_only_pinned_versions(name):
    installs = re.findall(r"pip install .*", (ROOT / name).read_text())
    assert installs
    assert [one for one in installs if not re.match(r"pip install -c \S*constraints\.txt ", one)] == []


def test_kubernetes_image_has_the_pinned_ray():
    (cluster,), version = kubernetes("RayCluster"), dict(pinned())["ray"]
    assert cluster["spec"]["rayVersion"] == version
    assert f"FROM rayproject/ray:{version}-" in (ROOT / "examples/kuberay.yaml").read_text()


def test_aws_cluster_uses_only_its_fixed_workers_and_survives_a_zone():
    types = read("cluster.yaml")["available_node_types"]
    nodes = storage_nodes(types)
    assert len(nodes) == sum(one.get("min_workers", 0) for one in types.values()) == 6
    assert tolerated(nodes) == {(2, 1)}


def test_aws_head_and_storage_nodes_may_use_the_bucket():
    resources = read("examples/aws_access.yaml")["Resources"]
    roles = {
        one["Properties"]["InstanceProfileName"]: resources[one["Properties"]["Roles"][0]["Ref"]][
            "Properties"
        ]
        for one in resources.values()
        if one["Type"] == "AWS::IAM::InstanceProfile"
    }
    types = read("cluster.yaml")["available_node_types"]
    for name in {"head", *(node.id.partition("/")[0] for node in storage_nodes(types))}:
        role = roles[types[name]["node_config"]["IamInstanceProfile"]["Name"]]
        assert {"Ref": "ColdStorage"} in role["ManagedPolicyArns"]
        assert ("iam:PassRole" in str(role)) == (name == "head")


def test_kubernetes_cluster_survives_a_zone():
    (cluster,) = kubernetes("RayCluster")
    derived = _derive_autoscaling_config_from_ray_cr(
        {**cluster, "metadata": {"name": "r", "namespace": "default"}}
    )
    nodes = storage_nodes(derived["available_node_types"])
    assert len(nodes) == len(cluster["spec"]["workerGroupSpecs"])
    assert tolerated(nodes) == {(2, 1)}


def test_every_pod_has_its_own_disk_and_the_service_account():
    (cluster,), (account,) = kubernetes("RayCluster"), kubernetes("ServiceAccount")
    groups = cluster["spec"]["headGroupSpec"], *cluster["spec"]["workerGroupSpecs"]
    pods = [group["template"]["spec"] for group in groups]
    used = [pod["volumes"][0]["persistentVolumeClaim"]["claimName"] for pod in pods]
    assert used == [claim["metadata"]["name"] for claim in kubernetes("PersistentVolumeClaim")]
    assert len(set(used)) == len(pods)
    assert {pod["serviceAccountName"] for pod in pods} == {account["metadata"]["name"]}
    waits = [HEAD_TIMEOUT in {variable["name"] for variable in pod["containers"][0]["env"]} for pod in pods]
    assert waits == [False] + [True] * 5
    assert HEALTH_CHECK_ADVICE in {
        f"{one['name']}={one.get('value')}" for one in pods[0]["containers"][0]["env"]
    }


def test_disruption_budget_allows_one_eviction():
    (cluster,), (budget,) = kubernetes("RayCluster"), kubernetes("PodDisruptionBudget")
    selector = budget["spec"]["selector"]["matchLabels"]
    covered = sum(
        group["replicas"]
        for group in cluster["spec"]["workerGroupSpecs"]
        if selector.items() <= group["template"]["metadata"]["labels"].items()
    )
    assert (covered, budget["spec"]["minAvailable"]) == (5, 4)


def test_kubernetes_head_keeps_its_state_on_its_volume():
    (cluster,) = kubernetes("RayCluster")
    (head,) = cluster["spec"]["headGroupSpec"]["template"]["spec"]["containers"]
    variables = {one["name"]: one["value"] for one in head["env"]}
    assert variables["RAY_gcs_storage"] == "rocksdb"
    assert variables["RAY_gcs_storage_path"] in {one["mountPath"] for one in head["volumeMounts"]}


def commands_run_by(script, folder, environment):
    """Run a container's script with programs that only record their arguments. The first `raylite` fails."""
    for program in "ray", "raylite", "sleep", "mkdir":
        fails_once = "[ -e failed ] || ! : > failed" if program == "raylite" else ""
        (folder / program).write_text(f'#!/bin/sh\necho {program} "$@"\n{fails_once}\n')
        (folder / program).chmod(0o755)
    output = subprocess.check_output(
        ["/bin/sh", "-c", script], env=environment | {"PATH": str(folder)}, cwd=folder, text=True, timeout=30
    )
    return {line for line in output.splitlines() if line.startswith("ray")}


def test_kubernetes_service_leads_to_gateways_that_the_pods_start(tmp_path):
    (cluster,), (service,) = kubernetes("RayCluster"), kubernetes("Service")
    groups = cluster["spec"]["workerGroupSpecs"]
    for pod in (group["template"] for group in groups):
        labels = pod["metadata"]["labels"] | {"ray.io/cluster": cluster["metadata"]["name"]}
        assert service["spec"]["selector"].items() <= labels.items()
        (container,) = pod["spec"]["containers"]
        port = {"name": service["spec"]["ports"][0]["targetPort"], "containerPort": DEFAULT_HTTP_GATEWAY_PORT}
        assert container["ports"] == [port]
        assert commands_run_by(f"{container['args'][0]} && ray start", tmp_path, {}) == {
            "ray start",
            f"raylite up --nodes {len(groups)} --cold s3://bucket/prefix",
            "raylite serve --every-node --host 0.0.0.0",
        }


@pytest.mark.parametrize("names", [("head", "up"), ("worker",)])
def test_compose_runs_the_commands_of_the_units(tmp_path, names):
    service = read("examples/production/compose.yaml")["services"][names[0]]
    environment = read_environment((PRODUCTION / service["env_file"]).read_text())
    unit = read_directives("".join((PRODUCTION / f"raylite-{name}.service").read_text() for name in names))
    assert commands_run_by(service["command"][0].replace("$$", "$"), tmp_path, environment) == {
        " ".join(expand(command, environment)).removeprefix("/opt/raylite/bin/")
        for command in unit["ExecStart"]
    }
    variables = [f"{name}={value}" for name, value in service.get("environment", {}).items()]
    assert variables == " ".join(unit["Environment"]).split()


@pytest.mark.parametrize("name", ["cluster.yaml", "examples/own_machines.yaml"])
def test_each_release_is_copied_into_its_own_folder(name):
    assert set(re.findall(r"~/raylite[\w.-]*", (ROOT / name).read_text())) == {f"~/raylite-{RELEASE}"}


def test_proxy_reuses_no_connection_whatever_the_default_of_nginx():
    site = (PRODUCTION / "nginx.conf").read_text()
    assert re.search(r"(?m)^ +proxy_set_header Connection \$raylite_connection;", site)
    assert re.search(r"\$raylite_connection \{\s+websocket upgrade;\s+default close;", site)
