"""The chart's examples for engines: their schemas, and their agreement with the patch. `tests/kubernetes` runs some of them."""

import ast
import sys
from pathlib import Path

import kubernetes_validate
import pytest
import yaml
from test_chart import CHART, render

KSERVE_MODELS = Path(sys.prefix).parent / "kserve/kserve/models"
# The way from each example to the specification of its engines' pods.
POD_PATHS = {
    "vllm": ["spec", "template", "spec"],
    "sglang": ["spec", "template", "spec"],
    "llm-d": ["spec", "template", "spec"],
    "dynamo": ["spec", "components", 1, "podTemplate", "spec"],
    "kserve": ["spec", "predictor"],
}


def read(name: str) -> list[dict]:
    return list(yaml.safe_load_all((CHART / f"examples/{name}.yaml").read_text()))


def pod_of(name: str) -> dict:
    part = read(name)[0]
    for key in POD_PATHS[name]:
        part = part[key]
    return part


def validate_pod(spec: dict) -> None:
    kubernetes_validate.validate(
        {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a"}, "spec": spec}, "1.35", strict=True
    )


PATCH = read("patch")[0]["spec"]["template"]["spec"]


@pytest.mark.parametrize("name", POD_PATHS)
def test_each_example_is_a_valid_pod_with_all_parts_of_the_patch(name: str) -> None:
    pod = pod_of(name)
    validate_pod(pod)
    assert pod["initContainers"] == PATCH["initContainers"]
    assert all(volume in pod["volumes"] for volume in PATCH["volumes"])
    for field in ("env", "volumeMounts"):
        assert all(entry in pod["containers"][0][field] for entry in PATCH["containers"][0][field])


def test_the_patch_replaces_no_list_of_the_user_and_mounts_nothing_writable() -> None:
    # A strategic merge adds to these lists by their keys, but would replace others, such as `envFrom` or `supplementalGroups`.
    assert set(PATCH) == {"initContainers", "containers", "volumes"}
    [container] = PATCH["containers"]
    assert set(container) == {"name", "env", "volumeMounts"}
    assert all(mount["readOnly"] for mount in container["volumeMounts"])


@pytest.mark.parametrize("values", [{}, {"tls": {"source": "none"}}], ids=["with TLS", "without"])
def test_the_patch_reads_all_variables_of_the_chart(values: dict) -> None:
    variables = set(render(values)["ConfigMap", "hearth-engine"]["data"])
    references = [entry["valueFrom"]["configMapKeyRef"] for entry in PATCH["containers"][0]["env"] if "valueFrom" in entry]
    assert variables <= {each["key"] for each in references}
    assert all(each["optional"] for each in references), "an engine must start after the chart is uninstalled"


@pytest.mark.parametrize("name", ["vllm", "sglang"])
def test_only_pods_of_their_namespace_reach_the_engines_of_an_example(name: str) -> None:
    deployment, service, policy = read(name)
    for item in (deployment, service, policy):
        kubernetes_validate.validate(item, "1.27", strict=True)
    assert policy["spec"]["podSelector"] == deployment["spec"]["selector"]
    assert policy["spec"]["ingress"] == [{"from": [{"podSelector": {}}]}]


def test_the_image_volume_of_the_guide_replaces_the_init_container() -> None:
    guide = (CHART.parents[1] / "docs/operations/engine-images.md").read_text()
    changes = yaml.safe_load(guide.split("## Use an image volume")[1].split("```yaml")[1].split("```")[0])
    validate_pod({"containers": [{"name": "a", "volumeMounts": changes["volumeMounts"]}], "volumes": changes["volumes"]})
    assert changes["volumes"][0]["image"]["reference"] == PATCH["initContainers"][0]["image"]


def kserve_fields(model: str) -> dict[str, str]:
    """Returns the type of each field in a model that KServe generates from its schema, without importing its package."""
    tables = {}
    for node in ast.walk(ast.parse((KSERVE_MODELS / f"v1beta1_{model}.py").read_text())):
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) in ("openapi_types", "attribute_map"):
            tables[ast.unparse(node.targets[0])] = ast.literal_eval(node.value)
    return {tables["attribute_map"][name]: kind for name, kind in tables["openapi_types"].items()}


def test_the_inference_service_has_the_fields_of_kserve() -> None:
    [service] = read("kserve")
    assert set(service) <= set(kserve_fields("inference_service"))
    assert [kserve_fields("inference_service_spec")[name] for name in service["spec"]] == ["V1beta1PredictorSpec"]
    kinds = {name: kserve_fields("predictor_spec")[name] for name in service["spec"]["predictor"]}
    assert kinds == {"initContainers": "list[V1Container]", "containers": "list[V1Container]", "volumes": "list[V1Volume]"}
