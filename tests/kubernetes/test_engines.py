"""Real engines in an image without Hearth, which get it from the guide's patch or from the chart's examples.

The image is nearly empty. Its pods mount this machine's system and the engines' environments, none of which has Hearth.
"""

import json
import os
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml
from release import ROOT, WORK, Release, example, run, wait

CACHE_DIR = Path(os.environ["CACHE_DIR"])
ENGINE_IMAGE = "test.local/hearth:engine"
GUIDE = "engine-images.md"
MODEL = WORK / "volumes/engine-files/model"
CPU_FLAGS = {
    "vllm": "--dtype float32 --enforce-eager --block-size 32 --max-model-len 4096 --max-num-seqs 4 --num-gpu-blocks-override 256",
    "sglang": "--device cpu --dtype float32 --hicache-io-backend direct --hicache-mem-layout page_first_direct "
    "--attention-backend torch_native --context-length 4096 --max-total-tokens 8192 --sleep-on-idle",
}
VARIABLES = {
    "GLOO_SOCKET_IFNAME": "lo",
    "HF_HUB_OFFLINE": "1",
    "OMP_NUM_THREADS": "1",
    "VLLM_CPU_KVCACHE_SPACE": "1",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "VLLM_NO_USAGE_STATS": "1",
    "PYTHONPYCACHEPREFIX": str(CACHE_DIR / "vllm/pycache"),
    # On a busy machine, a load would miss the default deadlines.
    "HEARTH_LOOKUP_TIMEOUT_MS": "20000",
    "HEARTH_LOAD_TIMEOUT_MS": "20000",
}


@pytest.fixture(scope="module")
def release() -> Iterator[Release]:
    code = f"from text_model import write_model; write_model({str(MODEL)!r})"
    run(CACHE_DIR / "vllm/venv/bin/python", "-c", code, cwd=ROOT / "tests/engines/support")
    run("chmod", "-R", "a+rX", MODEL)
    # On a CPU, SGLang needs a shim.
    shim = ROOT / "tests/engines/sglang-server/cpu_shim.py"
    (MODEL.parent / "sglang").write_text(f"#!{CACHE_DIR}/sglang/venv/bin/python\n{shim.read_text()}")
    (MODEL.parent / "sglang").chmod(0o755)
    with Release("engines", ["gpu-1"]).in_namespace(pod_security="privileged") as release:
        release.create_certificates()
        release.helm({"storage": {"hostPath": str(release.folder)}})
        release.wait_complete()
        yield release


def for_this_cluster(name: str) -> str:
    """Returns an example of the chart after the changes that its marks ask for."""
    text = (ROOT / f"deploy/chart/examples/{name}.yaml").read_text()
    text = text.replace("registry.example.com", "test.local").replace("namespace: hearth", "namespace: engines")
    return text.replace("/run/hearth-hearth", "/run/hearth-engines").replace("/mnt/nvme", "/run/disk")


def use_engine_image(pod: dict, **variables: str) -> None:
    """Gives a pod the image of this test, and the directories that stand for the contents of that image."""
    [container] = pod["containers"]
    container["image"] = ENGINE_IMAGE
    container.pop("resources", None)
    variables |= VARIABLES | {"PATH": f"{MODEL.parent}:{CACHE_DIR}/vllm/venv/bin:/usr/bin"}
    container.setdefault("env", []).extend({"name": name, "value": value} for name, value in variables.items())
    directories = ["/usr", "/etc/alternatives", CACHE_DIR / "vllm", CACHE_DIR / "sglang", MODEL.parent]
    if sys.base_prefix != "/usr":
        directories.append(sys.base_prefix)
    for index, directory in enumerate(map(str, directories)):
        pod["volumes"].append({"name": f"image-{index}", "hostPath": {"path": directory}})
        container["volumeMounts"].append({"name": f"image-{index}", "mountPath": directory, "readOnly": True})
    pod["terminationGracePeriodSeconds"] = 1


def verify(release: Release, app: str, port: int) -> None:
    """Runs the guide's commands that prove a hit."""

    def are_ready() -> bool:
        statuses = [each for pod in release.pods(f"app={app}").values() for each in pod["status"].get("containerStatuses", [])]
        assert not any(each["restartCount"] for each in statuses), release.kubectl("logs", f"deployment/{app}", "--previous")
        return [each["ready"] for each in statuses] == [True, True]

    wait(are_ready)
    commands = example(GUIDE, "kubectl -n hearth rollout status").replace("-n hearth", "-n engines")
    commands = commands.replace("vllm", app).replace(":8000", f":{port}")
    output = run("bash", "-ec", f'hearth() {{ kubectl -n engines exec hearth-voter-0 -c hearthd -- hearth "$@"; }}\n{commands}')
    assert "loaded 2048 tokens" in " ".join(output.split()) and "the answers are equal" in output, output


def test_the_patch_alone_gives_a_deployment_a_hit(release: Release, tmp_path: Path) -> None:
    # This user cannot write to the image, and has no home directory. A shell starts the engine, as in vLLM's own guide.
    container = {"name": "vllm", "command": ["/bin/sh", "-c"], "args": [f"vllm serve {MODEL} {CPU_FLAGS['vllm']}"]}
    container["securityContext"] = {"runAsUser": 1000, "readOnlyRootFilesystem": True, "capabilities": {"drop": ["ALL"]}}
    container["readinessProbe"] = {"httpGet": {"path": "/health", "port": 8000}, "periodSeconds": 2}
    container["volumeMounts"] = [{"name": "tmp", "mountPath": "/tmp"}, {"name": "shm", "mountPath": "/dev/shm"}]
    pod = {
        "containers": [container],
        "volumes": [{"name": "tmp", "emptyDir": {}}, {"name": "shm", "emptyDir": {"medium": "Memory"}}],
    }
    use_engine_image(pod, USER="engine", HOME="/nonexistent", VLLM_CACHE_ROOT="/tmp/cache", VLLM_CONFIG_ROOT="/tmp/config")
    labels = {"app": "vllm"}
    spec = {"replicas": 2, "selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}
    spec["strategy"] = {"type": "Recreate"}
    release.create({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "vllm"}, "spec": spec})
    find_hearth = "import importlib.util, shutil; print(importlib.util.find_spec('hearth'), shutil.which('hearth'))"
    wait(lambda: release.kubectl("exec", "deployment/vllm", "--", "python", "-c", find_hearth) == "None None\n")

    (tmp_path / "deploy/chart/examples").mkdir(parents=True)
    (tmp_path / "deploy/chart/examples/patch.yaml").write_text(for_this_cluster("patch"))
    run("sh", "-ec", example(GUIDE, "kubectl -n hearth patch").replace("-n hearth", "-n engines"), cwd=tmp_path)
    verify(release, "vllm", 8000)
    log = release.kubectl("logs", "deployment/vllm")
    assert "hearth: added the flags of `hearth run`" in log and "the cluster holds" in log
    release.kubectl("delete", "deployment/vllm", "--cascade=foreground")


@pytest.mark.parametrize(("engine", "port"), [("vllm", 8000), ("sglang", 30000)])
def test_the_engines_of_an_example_share_a_prompt(release: Release, engine: str, port: int) -> None:
    deployment, *others = yaml.safe_load_all(for_this_cluster(engine))
    pod = deployment["spec"]["template"]["spec"]
    [container] = pod["containers"]
    container["command"] = [word.replace("Qwen/Qwen3-8B", str(MODEL)) for word in container["command"]]
    container["args"] = CPU_FLAGS[engine].split()
    variables = {"TORCH_EXTENSIONS_DIR": "/root/.cache/extensions", "HEARTH_PREFETCH_TIMEOUT_BASE": "20"}
    use_engine_image(pod, **(variables if engine == "sglang" else {}))
    manifests = json.dumps({"apiVersion": "v1", "kind": "List", "items": [deployment, *others]})
    release.kubectl("create", "--filename=-", input=manifests)

    verify(release, engine, port)
    assert "the cluster holds" in release.kubectl("logs", f"deployment/{engine}")
    release.kubectl("delete", "--filename=-", "--cascade=foreground", input=manifests)
