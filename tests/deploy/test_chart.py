"""The chart as Helm renders it: schemas, privileges, resources and refused values."""

import json
import re
import subprocess
import tomllib
from pathlib import Path

import kubernetes_validate
import pytest
import yaml
from cloudcoil.models.cert_manager.v1 import Certificate, Issuer
from cloudcoil.models.prometheus_operator.v1 import ServiceMonitor

ROOT = Path(__file__).resolve().parents[2]
CHART = ROOT / "deploy/chart"
# Models that are generated from the definitions of these resources.
CUSTOM_KINDS = {"Certificate": Certificate, "Issuer": Issuer, "ServiceMonitor": ServiceMonitor}
GATEWAY = {"enabled": True, "apiKeysSecret": "clients", "settings": {"engine": ["vllm=dns+http://vllm:8000"]}}
ALL_OPTIONS = {
    "image": {"repository": "registry.example.com/hearth", "tag": "1", "pullSecrets": ["registry"]},
    "storage": {
        "hugepages": True,
        "hostNetwork": True,
        "maxUnavailable": "10%",
        "writeBudget": "1Ti",
        "priorityClassName": "high",
        "nodeSelector": {"nvidia.com/gpu.present": None, "gpu": "true"},
        "seccompProfile": {"type": "Localhost", "localhostProfile": "io-uring.json"},
        "resources": {"limits": {"memory": "4.5Gi", "rdma/hca": 1}},
    },
    "voters": {"storageClassName": "ssd", "nodeSelector": {"pool": "system"}, "tolerations": [{"operator": "Exists"}]},
    "gateway": {
        **GATEWAY,
        "replicas": 2,
        "tlsSecret": "public",
        "metricsKeySecret": "prometheus",
        "service": {"type": "LoadBalancer", "port": 443, "annotations": {"note": "1"}},
        "extraVolumes": [{"name": "tenants", "secret": {"secretName": "tenants"}}],
        "extraVolumeMounts": [{"name": "tenants", "mountPath": "/etc/tenants"}],
        "extraEnv": [{"name": "TZ", "value": "UTC"}],
        "nodeSelector": {"pool": "system"},
    },
    "zone": {"label": "example.com/rack"},
    "tls": {"issuerRef": {"kind": "ClusterIssuer", "name": "company"}, "engineNamespaces": ["default", "team-a"]},
    "networkPolicy": {"hostCidrs": ["10.0.0.0/16"]},
    "serviceMonitor": {"enabled": True, "labels": {"release": "prometheus"}},
    "settings": {"rdma_listen": "0.0.0.0:7403", "rdma_unencrypted": True, "log_level": "debug", "remove_down_after_s": 8_640_000},
    "extraEnv": [{"name": "OTEL_SERVICE_NAME", "value": "hearth"}],
    "podLabels": {"team": "inference"},
    "podAnnotations": {"note": "1"},
}
FEWEST_OPTIONS = {
    "storage": {"chownHostPaths": False, "drainSeconds": 0, "nvmeCapacity": 0, "resources": None, "affinity": None},
    "voters": {"separateHosts": False},
    "gateway": {"enabled": True, "resources": None, "settings": GATEWAY["settings"] | {"insecure": True}},
    "tls": {"source": "none"},
    "networkPolicy": {"enabled": False},
    "serviceMonitor": {"enabled": True},
}
VOLUME_CLAIMS = {"storage": {"volumeClaim": {"enabled": True, "storageClassName": "nvme"}}, "serviceMonitor": {"enabled": True}}

DRIVES = [{"path": "/mnt/nvme1/", "capacity": "1Ti"}, {"path": "/dev/nvme2n1", "capacity": "3840G", "raw": True}]
WITH_DRIVES = {"storage": {"drives": DRIVES, "rawDriveGroup": 6}}

RDMA = yaml.safe_load((CHART / "values-rdma.yaml").read_text())

Manifests = dict[tuple[str, str], dict]
"""Objects by kind and name."""


class Refused(Exception):
    """Helm has refused the values, with this message."""


def render(values: dict, *flags: str) -> Manifests:
    """Returns the objects of a release."""
    command = ["helm", "template", "hearth", CHART, "--namespace", "cache", "--values", "-", *flags]
    helm = subprocess.run(command, input=json.dumps(values), capture_output=True, text=True)
    if helm.returncode != 0:
        raise Refused(helm.stderr)
    return {(item["kind"], item["metadata"]["name"]): item for item in yaml.safe_load_all(helm.stdout) if item}


def pod_templates(manifests: Manifests) -> list[dict]:
    return [manifests[key]["spec"]["template"] for key in (("StatefulSet", "hearth-voter"), ("DaemonSet", "hearth-storage"))]


def gateway_template(manifests: Manifests) -> dict:
    return manifests["Deployment", "hearth-gateway"]["spec"]["template"]


def gateway_settings(manifests: Manifests) -> dict:
    return tomllib.loads(manifests["ConfigMap", "hearth-gateway"]["data"]["gateway.toml"])


def render_gateway(**settings: object) -> Manifests:
    return render({"gateway": GATEWAY | {"settings": GATEWAY["settings"] | settings}})


def storage_resources(**storage: object) -> dict:
    return pod_templates(render({"storage": storage}))[1]["spec"]["containers"][0]["resources"]


@pytest.mark.parametrize("version", ["1.27", "1.37"])
@pytest.mark.parametrize(
    "values",
    [{}, ALL_OPTIONS, FEWEST_OPTIONS, VOLUME_CLAIMS, RDMA, WITH_DRIVES],
    ids=["default", "all", "fewest", "claims", "rdma", "drives"],
)
def test_objects_match_their_schemas(values: dict, version: str) -> None:
    for (kind, _), item in render(values, "--kube-version", version).items():
        if model := CUSTOM_KINDS.get(kind):
            # A model drops unknown fields.
            assert model.model_validate(item).model_dump(mode="json", by_alias=True, exclude_unset=True) == item
        else:
            kubernetes_validate.validate(item, version, strict=True)


def test_plain_manifests_are_current(tmp_path: Path) -> None:
    subprocess.run([ROOT / "deploy/kubernetes/render.sh", tmp_path], check=True)
    for name in ("hearth.yaml", "service-monitor.yaml"):
        committed = (ROOT / "deploy/kubernetes" / name).read_text()
        assert committed == (tmp_path / name).read_text(), "run deploy/kubernetes/render.sh"


def test_the_chart_has_the_version_of_hearthd_and_passes_lint(hearthd: Path) -> None:
    version = subprocess.check_output([hearthd, "--version"], text=True).split()[1]
    assert yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"] == version
    subprocess.run(["helm", "lint", "--strict", CHART], check=True)


def test_hearthd_knows_all_variables_and_settings(hearthd: Path, tmp_path: Path) -> None:
    usage = " ".join(subprocess.check_output([hearthd, "--help"], text=True).split())
    manifests = render(ALL_OPTIONS)
    settings = json.loads((CHART / "values.schema.json").read_text())["properties"]["settings"]["properties"]
    names = set(re.findall(r"HEARTH_[A-Z_]+", json.dumps([pod_templates(manifests), manifests["ConfigMap", "hearth"]])))
    assert [name for name in sorted(names) if f"[env: {name}=" not in usage] == []
    assert [key for key in settings if f" --{key.replace('_', '-')} " not in usage] == []
    assert [key for key in settings if key not in (CHART / "values.yaml").read_text()] == []
    (file := tmp_path / "hearthd.toml").write_text(manifests["ConfigMap", "hearth"]["data"]["hearthd.toml"])
    # The pod has its certificates from a secret.
    command = [hearthd, "--config", file, "--data-dir", tmp_path, "--insecure", "--print-config"]
    printed = subprocess.check_output(command, text=True)
    assert "remove_down_after_s = 8640000" in printed


def test_only_the_container_that_assigns_host_paths_has_a_capability() -> None:
    privileged = {}
    for template in pod_templates(render(ALL_OPTIONS)):
        pod = template["spec"]
        assert not pod["automountServiceAccountToken"]
        for container in pod["initContainers"] + pod["containers"]:
            context = pod["securityContext"] | container["securityContext"]
            assert context["readOnlyRootFilesystem"] and not context["allowPrivilegeEscalation"]
            if context["runAsUser"] == 0 or context["capabilities"] != {"drop": ["ALL"]}:
                privileged[container["name"]] = context["capabilities"]
            assert ("api" in [mount["name"] for mount in container["volumeMounts"]]) == (container["name"] == "zone")
    assert privileged == {"chown": {"drop": ["ALL"], "add": ["CHOWN"]}}
    assert all("initContainers" not in template["spec"] for template in pod_templates(render(FEWEST_OPTIONS)))


def test_the_values_for_rdma_give_only_storage_nodes_the_devices_and_one_capability() -> None:
    manifests = render(RDMA)
    voter, storage = (template["spec"]["containers"][0] for template in pod_templates(manifests))
    assert storage["resources"]["limits"][RDMA["storage"]["rdmaResource"]] == 1
    assert storage["securityContext"]["capabilities"] == {"drop": ["ALL"], "add": ["IPC_LOCK"]}
    assert tomllib.loads(manifests["ConfigMap", "hearth"]["data"]["hearthd.toml"]) == {"rdma_unencrypted": True}
    assert voter == pod_templates(render({}))[0]["spec"]["containers"][0]


@pytest.mark.parametrize("affinity", [{}, {"affinity": None}])
def test_a_node_with_rdma_leaves_its_host_while_the_network_operator_replaces_the_driver(affinity: dict) -> None:
    pod = pod_templates(render(RDMA | {"storage": RDMA["storage"] | affinity}))[1]["spec"]
    [term] = pod["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]["nodeSelectorTerms"]
    *own, added = term["matchExpressions"]
    assert added == {"key": "network.nvidia.com/operator.mofed.wait", "operator": "NotIn", "values": ["true"]}
    assert [expression["key"] for expression in own] == ([] if affinity else ["hearth/storage"])


def test_each_drive_is_a_slab_of_the_node(hearthd: Path, tmp_path: Path) -> None:
    pod = pod_templates(render(WITH_DRIVES))[1]["spec"]
    [node] = pod["containers"]
    host_paths = {volume["name"]: volume.get("hostPath") for volume in pod["volumes"]}
    mounts = {mount["mountPath"]: host_paths[mount["name"]] for mount in node["volumeMounts"]}
    assert mounts["/drives/mnt/nvme1"] == {"path": "/mnt/nvme1", "type": "Directory"}
    assert mounts["/drives/dev/nvme2n1"] == {"path": "/dev/nvme2n1", "type": "BlockDevice"}
    assert pod["initContainers"][0]["command"][-1] == "/drives/mnt/nvme1"
    assert node["securityContext"]["privileged"] and pod["securityContext"]["supplementalGroups"] == [6]
    assert node["resources"] == storage_resources(nvmeCapacity="4710686Mi")

    variables = {item["name"]: item["value"] for item in node["env"] if item["name"].startswith("HEARTH_NVME")}
    printed = subprocess.check_output([hearthd, "--data-dir", tmp_path, "--print-config"], env=variables, text=True)
    assert "/drives/mnt/nvme1/blocks.slab:1Ti" in printed and "/drives/dev/nvme2n1:3840G" in printed

    with_files = pod_templates(render({"storage": {"drives": DRIVES[:1]}}))[1]["spec"]
    assert with_files["containers"][0]["securityContext"]["capabilities"] == {"drop": ["ALL"]}


@pytest.mark.parametrize(
    ("storage", "message"),
    [
        ({"drives": DRIVES}, "storage.rawDriveGroup"),
        ({"drives": [DRIVES[0], DRIVES[0] | {"path": "/mnt/nvme1"}]}, "twice"),
        ({"drives": [DRIVES[1] | {"raw": False}]}, "raw: true"),
        ({"drives": DRIVES[:1], "volumeClaim": {"enabled": True}}, "remove one of them"),
    ],
)
def test_drives_that_cannot_work_are_refused(storage: dict, message: str) -> None:
    with pytest.raises(Refused, match=message):
        render({"storage": storage})


def test_the_memory_limit_grows_with_the_page_tables_and_the_processors() -> None:
    def margin_mib(arena_gib: int, cpus: int) -> int:
        return int(storage_resources(hostCapacity=f"{arena_gib}Gi", cpus=cpus)["limits"]["memory"][:-2]) - 1024 * arena_gib

    assert margin_mib(1124, 8) - margin_mib(100, 8) == 2048
    assert margin_mib(100, 136) - margin_mib(100, 8) == 1024


def test_the_monitor_selects_the_services_and_the_budget_the_voters() -> None:
    manifests = render(ALL_OPTIONS)
    monitor = manifests["ServiceMonitor", "hearth"]["spec"]
    endpoint = monitor["endpoints"][0]
    voter, storage = (template["metadata"]["labels"].items() for template in pod_templates(manifests))
    assert any(rule.get("replacement", "").startswith("hearth-") for rule in endpoint["relabelings"]), "the job"
    for name, pod in (("hearth-voters", voter), ("hearth-local", storage)):
        service = manifests["Service", name]
        assert monitor["selector"]["matchLabels"].items() <= service["metadata"]["labels"].items()
        assert service["spec"]["selector"].items() <= pod
        assert {"name": endpoint["port"], "port": 7402} in service["spec"]["ports"]
    assert manifests["Certificate", endpoint["tlsConfig"]["keySecret"]["name"]]["spec"]["uris"] == ["hearth://reader"]
    protected = manifests["PodDisruptionBudget", "hearth-voter"]["spec"]["selector"]["matchLabels"].items()
    assert protected <= voter and not protected <= storage


def test_a_network_policy_without_clients_admits_only_the_pods_of_the_chart() -> None:
    manifests = render({"gateway": GATEWAY, "networkPolicy": {"clients": [], "httpClients": []}})
    policy = manifests["NetworkPolicy", "hearth"]["spec"]
    pods = [template["metadata"]["labels"] for template in (*pod_templates(manifests), gateway_template(manifests))]
    common, [roles] = policy["podSelector"]["matchLabels"], policy["podSelector"]["matchExpressions"]
    assert common and all(common.items() <= labels.items() for labels in pods)
    assert [labels[roles["key"]] in roles["values"] for labels in pods] == [True, True, False], "agents reach the gateway"
    assert policy["ingress"] == [{"from": [{"podSelector": {"matchLabels": common}}]}]


def test_only_settings_that_need_a_restart_replace_pods() -> None:
    default = pod_templates(render({}))
    assert pod_templates(render({"settings": {"log_level": "debug"}})) == default
    assert pod_templates(render({"settings": {"compression": "lz4"}})) != default


def test_huge_pages_replace_the_memory_of_the_arena() -> None:
    ordinary, huge = (storage_resources(hostCapacity="64Gi", hugepages=flag) for flag in (False, True))
    assert huge["limits"]["hugepages-2Mi"] == huge["requests"]["hugepages-2Mi"] == "65536Mi"
    assert int(ordinary["limits"]["memory"][:-2]) - int(huge["limits"]["memory"][:-2]) == 65_536
    assert storage_resources(resources={"requests": {"memory": "1Ti"}})["limits"]["memory"] == "1048576Mi"


def test_only_voters_get_memory_for_the_directory() -> None:
    (voter, storage), (larger_voter, same_storage) = (pod_templates(render({"directoryMemory": size})) for size in ("1Gi", "3Gi"))
    small, large = (template["spec"]["containers"][0] for template in (voter, larger_voter))
    assert int(large["resources"]["limits"]["memory"][:-2]) - int(small["resources"]["limits"]["memory"][:-2]) == 2_048
    assert {"name": "HEARTH_DIRECTORY_MEMORY", "value": "3Gi"} in large["env"]
    assert storage == same_storage


def test_the_gateway_knows_the_settings_that_the_chart_writes(binaries: Path) -> None:
    usage = subprocess.check_output([binaries / "hearth-gateway", "--help"], text=True).split()
    assert [key for key in gateway_settings(render(ALL_OPTIONS)) if f"--{key.replace('_', '-')}" not in usage] == []


def test_gateway_settings_keep_their_types_and_override_those_of_the_chart() -> None:
    tenants = {"team.a": {"keys": "/etc/tenants/a", "tokens_per_minute": 2_000_000, "weight": 0.5}}
    settings = {"addr": ["other:7400"], "engine_requests": 256, "no_rewrites": False, "tenants": tenants}
    settings["media_hosts"] = ["images.example.com", "store:9000"]
    written = gateway_settings(render_gateway(**settings))
    # Python considers 256.0 equal to 256, but the gateway refuses it.
    assert json.dumps({key: written[key] for key in settings}) == json.dumps(settings)


def test_gateway_settings_name_the_mounted_secrets() -> None:
    manifests = render({"gateway": ALL_OPTIONS["gateway"]})
    pod, settings = gateway_template(manifests)["spec"], gateway_settings(manifests)
    secrets = {volume["name"]: volume.get("secret", {}).get("secretName") for volume in pod["volumes"]}
    mounted = {mount["mountPath"]: secrets[mount["name"]] for mount in pod["containers"][0]["volumeMounts"]}
    assert mounted[settings["tls_dir"]] == "hearth-router"
    assert mounted[settings["listen_tls_dir"]] == "public"
    assert mounted[settings["api_keys"].removesuffix("/keys")] == "clients"
    assert mounted[settings["metrics_keys"].removesuffix("/key")] == "prometheus"
    assert mounted["/etc/tenants"] == "tenants"


@pytest.mark.parametrize(
    ("values", "scheme", "affinity"), [(ALL_OPTIONS, "https", "ClientIP"), (FEWEST_OPTIONS, "http", None)], ids=["all", "fewest"]
)
def test_clients_probes_and_the_monitor_reach_the_gateway(values: dict, scheme: str, affinity: str | None) -> None:
    manifests = render(values)
    template, service = gateway_template(manifests), manifests["Service", "hearth-gateway"]["spec"]
    [container], [port] = template["spec"]["containers"], service["ports"]
    nodes, gateway = manifests["ServiceMonitor", "hearth"]["spec"]["endpoints"]
    assert service["selector"].items() <= template["metadata"]["labels"].items()
    assert service.get("sessionAffinity") == affinity
    assert gateway["port"] == port["name"] != nodes["port"]
    probes = {container[probe]["httpGet"]["scheme"].lower() for probe in ("livenessProbe", "readinessProbe")}
    assert probes == {gateway.get("scheme", "http")} == {scheme}


def test_the_gateway_is_restricted_like_a_voter_and_has_time_to_drain() -> None:
    manifests = render_gateway()
    gateway, voter = gateway_template(manifests)["spec"], pod_templates(manifests)[0]["spec"]
    assert gateway["securityContext"] == voter["securityContext"]
    assert gateway["containers"][0]["securityContext"] == voter["containers"][0]["securityContext"]
    source = (ROOT / "gateway/src/startup/mod.rs").read_text()
    delay_s, drain_s = re.findall(r"const DRAIN_(?:DELAY|MAX): Duration = Duration::from_secs\((\d+)\)", source)
    assert gateway["terminationGracePeriodSeconds"] > int(delay_s) + int(drain_s)


def test_the_gateway_divides_its_requested_memory_unless_a_setting_overrides_it() -> None:
    def variables(manifests: dict) -> list[dict]:
        return gateway_template(manifests)["spec"]["containers"][0]["env"]

    request = {"resourceFieldRef": {"resource": "requests.memory"}}
    assert variables(render_gateway()) == [{"name": "HEARTH_GATEWAY_MEMORY", "valueFrom": request}]
    assert variables(render_gateway(memory="3GiB")) == []
    assert variables(render({"gateway": GATEWAY | {"resources": None}})) == []


def test_only_settings_that_need_a_restart_replace_the_gateway() -> None:
    default = gateway_template(render_gateway())
    assert gateway_template(render_gateway(engine=["b=http://b:8000"])) == default
    assert gateway_template(render_gateway(log_format="json")) != default


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"replicas": 5}, "replicas"),
        ({"storage": {"hostCapasity": "1Gi"}}, "hostCapasity"),
        ({"settings": {"host_capacity": "1Gi"}}, "host_capacity"),
        ({"storage": {"hostCapacity": "lots"}}, "hostCapacity"),
        ({"storage": {"hostCapacity": "1Mi"}}, "use at least 128Mi"),
        ({"storage": {"resources": {"limits": {"memory": "32Gi"}}}}, "limits.memory is 32Gi, but a node needs at least 34344Mi"),
        ({"storage": {"resources": {"limits": {"memory": 2_000_000_000}}}}, "32Gi of blocks"),
        ({"storage": {"resources": {"limits": {"memory": "40GB"}}}}, '"40GB" is not a size'),
        ({"voters": {"resources": {"limits": {"memory": "703Mi"}}}}, "voters.resources.limits.memory is 703Mi"),
        ({"voters": {"resources": {"requests": {"memory": "5Gi"}, "limits": {"memory": "4Gi"}}}}, "exceeds the limit"),
        ({"storage": {"nvmeCapacity": "1Mi"}}, "use 0, or at least 128Mi"),
        ({"storage": {"volumeClaim": {"enabled": True, "size": "500Gi"}}}, "must exceed storage.nvmeCapacity (500Gi)"),
        ({"storage": {"hostNetwork": True}}, "networkPolicy.hostCidrs"),
        ({"settings": {"log_level": "verbose"}}, "log_level"),
        ({"podLabels": {"app.kubernetes.io/name": "x"}}, "app.kubernetes.io/name"),
        ({"extraEnv": [{"name": "A", "value": 1}]}, "extraEnv"),
        ({"storage": {"rdmaResource": "rdma/hca"}}, "settings.rdma_unencrypted=true"),
        ({"gateway": GATEWAY | {"apiKeysSecret": ""}}, "set gateway.apiKeysSecret or gateway.settings.tenants"),
        ({"gateway": GATEWAY | {"settings": {}}}, "set gateway.settings.engine"),
        ({"gateway": GATEWAY | {"settings": {"listen_tls_dir": "/tls"}}}, "listen_tls_dir"),
    ],
)
def test_invalid_values_are_refused_by_name(values: dict, message: str) -> None:
    with pytest.raises(Refused, match=re.escape(message)):
        render(values)
